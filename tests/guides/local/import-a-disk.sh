# shellcheck shell=bash
# shellcheck source=tests/guides/backups.sh disable=SC2154
. "$root/tests/guides/backups.sh"
cluster
export ADDRESS=192.0.2.7 SOURCE=disk.qcow2 FORMAT=qcow2
ip address add $ADDRESS/32 dev lo
mkdir files
echo monday >files/orders.csv
mkfs.ext4 -q -d files disk.raw 96M
qemu-img convert -O qcow2 disk.raw disk.qcow2

steps 1 2 3 4
has_orders moved monday
follow 'Copy an image offline'
has_orders imported monday
