# shellcheck shell=bash disable=SC2154  # run.sh sets root
# shellcheck source=tests/guides/recovery.sh
. "$root/tests/guides/recovery.sh"
cluster
addax -q volume create data --size 64MiB >/dev/null
write_file data kept
kill_node node-3
eventually is_down node-3

export VOLUME=data LOST=node-3
follow '1. Put restored volumes on hold'
is_held() { addax volume show data | grep '^RecoveryHold: True' >/dev/null; }
eventually is_held
follow '2. Read the reason'
follow_typing node-3 '3. Continue without lost nodes'
follow '4. Check the result'
! is_held || fail "the volume is still on hold"
addax -q mount data /mnt/data
[ "$(cat /mnt/data/kept)" = kept ] || fail "the data is lost"
