# shellcheck shell=bash
stateful_set addax
inside db-0 'echo hello >/data/greeting'
NODE=$(node_of db-0)
export NODE
follow '1. Check the volumes'
follow '2. Drain the node'
kubectl rollout status --timeout=10m statefulset/db
[ "$(node_of db-0)" != "$NODE" ] || fail "the pod has stayed on $NODE"
is "the file" "$(inside db-0 'cat /data/greeting')" hello
follow '4. Bring the node back'
kubectl delete statefulset/db pvc/data-db-0
all_is_gone
