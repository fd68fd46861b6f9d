# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
# tests/e2e/tests/cluster/immutable_backups.rs tests the policy of step 2.
cluster
start_bucket
create_locked_bucket
create_data
steps 3 4 5

key=$(s3 GET "$BUCKET?list-type=2" | grep -o 'prod/[^<]*backup_first.cfg')
s3 GET "$BUCKET/$key?retention=" | grep -q COMPLIANCE || fail "the backup is not locked"
follow 'Stop locking'
