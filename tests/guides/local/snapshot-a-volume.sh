# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
create_data
steps 1 2 3
has_orders data monday
steps 4
follow 'Delete the job and the snapshots'
[ "$(addax snapshot ls data -o json | jq length)" = 1 ] || fail "the job's snapshot is not the only one"
