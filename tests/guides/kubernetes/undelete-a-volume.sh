# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
create_shop
create_claim
create_web
in_web 'echo monday >/data/orders.csv'
kubectl -n shop delete deployment/web pvc/data
is_in_trash() { addax trash ls | grep -q "$1"; }
eventually none kubectl get pv
eventually is_in_trash shop/data

steps 1 2 3
create_web
is "the restored file" "$(in_web 'cat /data/orders.csv')" monday

addax volume create data --size 16MiB
addax volume rm data --yes
follow 'Undelete a volume without a PVC'
addax volume rm data --erase --yes
follow 'Keep deleted volumes for longer'
