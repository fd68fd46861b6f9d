# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
start_bucket
create_data
addax -q backup-target create default "$URL" --credentials-from-env
follow 'Prepare while the cluster is healthy'
replace_cluster

steps 1 2 3 4
has_orders data monday
