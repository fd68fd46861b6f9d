# shellcheck shell=bash
export WORKLOAD=statefulset/db PODS=app=db PVC=data-db-0 SIZE=2Gi
# Include cases that a naive copy or comparison gets wrong.
on_node 'mkdir -p /old/.hidden && cd /old && head -c 1000000 /dev/urandom >"a table" && ln "a table" twin && ln -s nowhere dangling &&
	mkfifo pipe && chown -R 70:70 . && chmod 700 . && touch -d "2020-01-02 03:04" twin'
listing='stat -c "%N %F %u %g %a %h" . .hidden *; stat -c %Y twin; md5sum twin'
foreign data-db-0 Filesystem /old
stateful_set old
before=$(inside db-0 "cd /data; $listing")
for section in '1. Stop the workload' '2. Copy the files' '3. Give the new volume the old name' '4. Start the workload'; do follow "$section"; done
inside db-0 'grep -E "^/dev/(nvme|loop).* /data " /proc/mounts'
diff <(echo "$before") <(inside db-0 "cd /data; $listing")
kubectl delete statefulset/db pvc/data-db-0 pv/data-db-0

PVC=raw
# In a guest, the shell would prefer the applet of BusyBox.
losetup=/sbin/losetup
! is_native || losetup=losetup
device=$(on_node "head -c 10002432 /dev/urandom >/old/device && $losetup -f --show --sector-size 4096 /old/device")
foreign raw Block "$device"
follow 'Copy a block device'
follow '3. Give the new volume the old name'
pod raw 'volumeDevices: [{name: data, devicePath: /dev/data}]'
await condition=Ready pod/raw
is "the checksum" "$(inside raw 'head -c 10002432 /dev/data | md5sum')" "$(on_node 'md5sum </old/device')"
kubectl delete pod/raw pvc/raw pv/raw
on_node "losetup -d $device && rm -r /old"
all_is_gone
