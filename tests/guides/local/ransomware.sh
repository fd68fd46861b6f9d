# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
start_bucket
create_locked_bucket
create_data
addax -q backup-target create default "$URL" --credentials-from-env --object-lock compliance --lock-period 1d
addax -q backup create data --name monday
replace_cluster
TIME=$(date -u -d '1 second' +%FT%TZ)
export TIME
sleep 2

# The attacker overwrites and deletes every object.
for key in $(s3 GET "$BUCKET?list-type=2" | grep -o '<Key>[^<]*' | cut -c6-); do
	s3 PUT "$BUCKET/$key" --data ransom
	s3 DELETE "$BUCKET/$key"
done
[ "$(addax backup ls --target "$URL" -o json | jq length)" = 0 ] || fail "the attack had no effect"

steps 2 3 4 5
has_orders data monday
