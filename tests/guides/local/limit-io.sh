# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
cluster --disk-size 1GiB
addax -q volume create batch --size 64MiB
mount_with_data batch
# Prints the rate at which fio reads the volume for some seconds.
iops() {
	fio --name load --filename /mnt/batch/file --rw randread --direct 1 --ioengine libaio --iodepth 32 --time_based --runtime "$1" --output-format json |
		jq '.jobs[0].read.iops | floor'
}

export VOLUME=batch
iops 6 >/dev/null &
sleep 2
follow '1. Find the busy volume'
wait $!
follow '2. Set a limit'
sleep 2
iops 10 >limited &
sleep 2
follow '3. Check the result'
wait $!
(($(<limited) <= 120)) || fail "the limited volume has served $(<limited) IOPS"
follow Undo
is_unlimited() { (($(iops 2) > 120)); }
eventually is_unlimited
