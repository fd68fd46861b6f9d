# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
allow_findings
cluster --disk-size 1GiB
for name in old new spare; do drive $name 1G; done
addax -q disk remove node-1 disk-1
addax -q disk create node-1 ssd --block "$work/old"
# `data` is in use when the drive dies, and `logs` is detached.
for volume in data logs; do
	addax -q volume create $volume --size 64MiB
	mount_with_data $volume
done
addax -q snapshot create data --name before
addax -q unmount logs

kill_drive old
dd if=expected of=/mnt/data/later bs=1M conv=fsync status=none
has_failed() { objects get nodes.addax.io node-1 -o json | jq -e '.status.diskStatus.ssd.conditions | any(.reason == "DeviceFailed")' >/dev/null; }
eventually has_failed
for volume in data logs; do eventually volume_has $volume '.status.robustness == "degraded"'; done

export NODE=node-1 DISK=ssd NEW_DISK=ssd DEVICE=$work/new
follow '1. Find the failed disk'
follow '2. Remove the disk from Addax'
follow '4. Add the new drive'
# The new drive has the name of the dead one, but not its errors.
objects get nodes.addax.io node-1 -o json | jq -e '.status.diskStatus.ssd.errors == null' >/dev/null
follow '5. Rebuild the replicas'
for volume in data logs; do eventually is_healthy $volume; done
eventually volume_has logs '.status.state == "detached"'
follow '6. Check the result'
command addax status >/dev/null

DISK=ssd NEW_DISK=ssd-3 DEVICE=$work/spare follow 'Replace a disk that still works'

# Only the replicas that were rebuilt twice remain, so they must have all data.
for node in node-2 node-3; do addax -q node set $node --allow-scheduling false; done
for volume in data logs; do addax -q volume set $volume --replicas 1; done
for node in node-2 node-3; do addax -q node evict $node; done
addax -q mount logs /mnt/logs
for volume in data logs; do
	[ "$(disks_of $volume)" = node-1/ssd-3 ]
	has_data $volume
done
dd if=/mnt/data/later bs=1M iflag=direct status=none | cmp - expected
addax -q volume export data --snapshot before --to before.raw
grep -qaF "$(tail -n 1 expected)" before.raw
