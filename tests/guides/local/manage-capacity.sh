# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $root and $work.
. "$root/tests/guides/storage.sh"
allow_findings
cluster --disk-size 256MiB
addax -q volume create data --size 180MiB
mount_with_data data
dd if=/dev/urandom of=/mnt/data/more bs=1M count=30 conv=fsync status=none
addax -q snapshot create data --name monday
is_low() { ! command addax status >/dev/null; }
eventually is_low

NODE=node-1 DISK=disk-1 VOLUME=data SNAPSHOT=monday follow
eventually command addax status >/dev/null
has_data data
