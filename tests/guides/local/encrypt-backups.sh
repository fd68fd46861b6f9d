# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
start_bucket
create_data
steps 1 2 3 4
follow 'Rotate the key'

verify_with() { ADDAX_ENCRYPTION_KEY=$(cat "$1") addax backup verify --target s3://backups@us-east-1/encrypted; }
verify_with new.key
! verify_with backup.key || fail "the old key still opens the backups"
addax -q volume create restored --from-backup data/first
has_orders restored monday
