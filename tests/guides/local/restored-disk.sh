# shellcheck shell=bash disable=SC2154  # run.sh sets root
# shellcheck source=tests/guides/recovery.sh
. "$root/tests/guides/recovery.sh"
cluster --disk-size 1GiB
addax -q volume create data --size 64MiB >/dev/null
write_file data early
disk=$ADDAX_DIR/nodes/node-3/disks/disk-1
addax -q down
cp --sparse=always "$disk" image
addax -q up >/dev/null
write_file data late
addax -q down
cp --sparse=always image "$disk"
addax -q up >/dev/null

is_reported() { addax events --warnings | grep ReplicaRolledBack >/dev/null; }
eventually is_reported
follow '1. Find the affected volumes'
eventually is_volume data healthy
follow '3. Verify the replicas'
addax -q mount data /mnt/data --node node-3
[ "$(cat /mnt/data/late)" = late ] || fail "the volume has the data of the image"
