# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
create_shop
start_bucket 192.0.2.1
create_claim
create_web
addax backup-target create default "$URL" --credentials-from-env
for day in monday tuesday; do
	in_web "echo $day >/data/orders.csv; sync -f /data"
	addax backup create shop/data --name $day
done
export BACKUP=monday

steps 1 2 3 4
is "the restored file" "$(in_web 'cat /data/orders.csv')" monday
follow 'Keep or undo the restore'

kubectl -n shop delete deployment/web pvc/data
export BACKUP=tuesday
follow 'Recreate a deleted PVC'
create_web
is "the file of the recreated claim" "$(in_web 'cat /data/orders.csv')" tuesday
