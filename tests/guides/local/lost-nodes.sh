# shellcheck shell=bash disable=SC2154  # run.sh sets root
# shellcheck source=tests/guides/recovery.sh
. "$root/tests/guides/recovery.sh"
# The fourth node stands for the replacement.
addax -q up --nodes 4 >/dev/null
addax -q node set node-4 --allow-scheduling=false >/dev/null
addax -q volume create data --size 64MiB >/dev/null
addax -q mount data /mnt/data --node node-1
echo kept >/mnt/data/file
sync /mnt/data/file
kill_node node-3
eventually is_down node-3
eventually is_volume data degraded

export NODE=node-3
follow '1. Check the volumes'
follow_typing node-3 '2. Remove the node'
addax -q node set node-4 --allow-scheduling=true >/dev/null
eventually is_volume data healthy
follow '4. Wait for the rebuilds'
addax volume show data | grep -E '^data-r-.* node-4 .* RW ' || fail "node-4 has no in-sync replica"
