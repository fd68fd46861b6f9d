# shellcheck shell=bash disable=SC2154  # run.sh sets root
# shellcheck source=tests/guides/recovery.sh
. "$root/tests/guides/recovery.sh"
cluster
addax -q volume create data --size 64MiB >/dev/null
write_file data kept
addax -q snapshot create data --name monday >/dev/null
addax -q down
rm "$ADDAX_DIR"/api/objects.log*
cluster
has_orphans() { [ "$(addax orphan ls | grep -c data-r-)" = 3 ]; }
eventually has_orphans

follow
addax snapshot list data | grep monday || fail "the snapshot is lost"
addax -q mount data /mnt/data
[ "$(cat /mnt/data/kept)" = kept ] || fail "the data is lost"
