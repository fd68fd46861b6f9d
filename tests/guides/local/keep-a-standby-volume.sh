# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
start_bucket
create_data
addax -q backup-target create default "$URL" --credentials-from-env
addax -q backup create data --name monday
primary=$ADDAX_DIR
ADDAX_DIR=$work/second
cluster

steps 1 2 3
write_orders tuesday
addax -q --dir "$primary" unmount data
addax -q --dir "$primary" backup create data --name tuesday
addax -q --dir "$primary" down
steps 4
has_orders data tuesday
addax -q unmount data
follow 'Remove a standby volume'
