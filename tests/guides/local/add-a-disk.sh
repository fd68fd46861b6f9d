# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
cluster --disk-size 1GiB
drive ssd 4G
addax -q volume create data --size 64MiB
mount_with_data data

NODE=node-1 DEVICE=$work/ssd follow
[ "$(disks_of data)" = 'node-1/ssd node-2/disk-1 node-3/disk-1' ]
grep -qaF "$(tail -n 1 expected)" ssd.medium
has_data data
