# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
plain_cluster
machines 4
for step in '1. Install the package' '2. Join the cluster' '3. Check the result'; do follow "$step"; done

# The new node gets a replica and serves the volume.
on 1 addax -q node set node-3 --allow-scheduling=false
on 1 addax -q volume create data --size 64MiB --replicas 3
on 1 addax -q node set node-3 --allow-scheduling=true
on 1 addax -q volume attach data --node node-4 --host-nqn nqn.2026-11.io.addax:host:test --failover >/dev/null
eventually on 1 addax status >/dev/null
follow 'Stop a host for maintenance' 2>&1 | tee output
grep -q 'moved volume data' output

follow 'Remove a host'
on 1 addax node ls -o json | jq -e 'length == 3'
on 1 addax volume show data -o json | jq -e '.[0].status.robustness == "healthy"'
