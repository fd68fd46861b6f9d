# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
start_bucket
create_data
addax -q backup-target create default "$URL" --credentials-from-env
addax -q backup create data --name monday
write_orders tuesday
addax -q backup create data --name tuesday

steps 1 2 3
has_orders restored monday
steps 4
has_orders data monday
steps 5

addax -q unmount data
addax snapshot revert data "$(addax snapshot ls data | grep -o '^data-before-restore-[^ ]*')" --yes
has_orders data tuesday
