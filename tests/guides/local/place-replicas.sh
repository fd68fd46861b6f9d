# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
addax -q up --nodes 4 --disk-size 4GiB >/dev/null
addax -q node set node-4 --allow-scheduling false
addax -q volume create data --size 64MiB
mount_with_data data
addax -q node set node-4 --allow-scheduling true

REPLICA=$(objects get replicas.addax.io -o json | jq -r '.items[] | select(.spec.nodeID == "node-2").metadata.name')
export REPLICA VOLUME=data
follow
for volume in data db; do [ "$(disks_of $volume)" = 'node-1/disk-1 node-3/disk-1 node-4/disk-1' ]; done
has_data data
