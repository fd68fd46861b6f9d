# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets the variables.
"$root/tests/guides/postgres-image.sh" "$(grep -o 'docker.io/library/postgres:.*' "$root/docs/$page.md")"
rows() { kubectl exec postgres-0 -- psql -U postgres -Atc 'SELECT count(*) FROM orders'; }

follow '1. Start the database'
follow '2. Write some data'
first=$(node_of postgres-0)
follow '3. Move the database to another node'
node=$(node_of postgres-0)
[ "$node" != "$first" ] || fail "the pod has stayed on $first"
follow '4. Power off its node'
power off "$node"
follow '5. Recover on another node'
[ "$(node_of postgres-0)" != "$node" ] || fail "the pod has stayed on $node"
is "the number of rows" "$(rows)" 100001
power on "$node"
node=$node follow '6. Bring the node back'
follow 'Clean up'
eventually addax_pods_are_ready
all_is_gone
