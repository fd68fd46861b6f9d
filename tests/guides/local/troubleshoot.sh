# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
# tests/interop/kubelet/flow.sh follows the step for Kubernetes.
allow_findings
cluster --disk-size 1GiB
drive ssd 1G
addax -q disk remove node-2 disk-1
addax -q disk create node-2 ssd --block "$work/ssd"
addax -q volume create data --size 64MiB
mount_with_data data
kill_drive ssd
dd if=/dev/zero of=/mnt/data/later bs=4k count=1 conv=fsync status=none
names_the_cause() { [[ $(addax status) = *'Disk node-2/ssd is not ready'* ]]; }
eventually names_the_cause

export VOLUME=data
follow '1. Check the cluster'
follow '2. Read the recent warnings'
follow '3. Inspect the volume'
follow '5. Collect a support bundle'
tar -tf addax-support-*.tar.gz >contents
grep -q node-2 contents
