# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
cluster --disk-size 256MiB
addax -q volume create data --size 64MiB
mount_with_data data
addax -q unmount data
disk=$ADDAX_DIR/nodes/node-2/disks/disk-1
line=$(tail -n 1 expected)
offset=$(LC_ALL=C grep -aboF -m 1 "$line" "$disk" | cut -d: -f1)
printf X | dd of="$disk" bs=1 seek="$offset" conv=notrunc,fsync status=none

VOLUME=data follow
volume_has data '.status.integrity.corruptions | map(.outcome) == ["repaired"]'
[ "$(dd if="$disk" bs=512 skip=$((offset / 512)) count=1 status=none)" = "$line" ]
