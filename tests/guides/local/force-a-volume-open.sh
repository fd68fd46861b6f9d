# shellcheck shell=bash disable=SC2154  # run.sh sets root
# shellcheck source=tests/guides/recovery.sh
. "$root/tests/guides/recovery.sh"
cluster
addax -q volume create data --size 64MiB >/dev/null
write_file data early
kill_node node-3
eventually is_down node-3
write_file data late
addax -q volume attach data --node node-1 --host-nqn nqn.2026-11.io.addax:host:me >/dev/null
kill_node node-1
kill_node node-2
# Only node-3 returns.
addax agent --dir "$ADDAX_DIR" --node node-3 &>agent.log &
addax manager --dir "$ADDAX_DIR" --node node-3 &>manager.log &
eventually is_down node-1
eventually is_down node-2

VOLUME=data
REPLICA=$(addax volume show data | awk '$2 == "node-3" && /^data-r-/ { print $1 }')
export VOLUME REPLICA
follow '1. Detach the volume'
is_recommended() { addax volume show data | grep -- "--replica $REPLICA" >/dev/null; }
eventually is_recommended
follow '2. Choose a replica'
follow_typing data '3. Force the volume open'
follow '4. Check the data'
addax -q mount data /mnt/data
[ "$(cat /mnt/data/early)" = early ] || fail "a write that the replica had is lost"
[ ! -e /mnt/data/late ] || fail "the replica was not out of sync"
