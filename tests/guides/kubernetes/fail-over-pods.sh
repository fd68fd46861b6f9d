# shellcheck shell=bash
export POD=db-0
has_moved() { [[ $(node_of db-0) != "$node" && $(kubectl get pod db-0 -o 'jsonpath={.status.phase}') = Running ]]; }
has_no_taints() { [ -z "$(kubectl get nodes -o 'jsonpath={.items[*].spec.taints}')" ]; }

stateful_set addax
inside db-0 'echo hello >/data/greeting && sync'
follow '1. Enable fast pod failover'
follow '2. Power off a node'
node=$(node_of db-0)
power off "$node"
eventually has_moved
follow '3. Watch the pod move'
is "the file" "$(inside db-0 'cat /data/greeting')" hello
power on "$node"
eventually has_no_taints
follow '4. Power the node on'
kubectl delete statefulset/db pvc/data-db-0
eventually addax_pods_are_ready
follow Undo
all_is_gone
