# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
create_shop
start_bucket 192.0.2.1
create_claim
create_web
# The job must flush this file.
in_web 'echo monday >/data/orders.csv'

steps 1 2 3 4 5
is "the restored file" "$(kubectl -n shop exec restore-test -- cat /data/orders.csv)" monday
steps 6
follow 'Stop the backups'
is "the number of stored backups" "$(addax backup ls --target "$URL" -o json | jq length)" 1
