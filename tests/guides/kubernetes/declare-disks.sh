# shellcheck shell=bash
# Needs native nodes, whose /dev has only their own loop devices.
export DEVICES='/dev/loop*' STORAGE_NODES=node-1
has_selected_disk() { [ -n "$(addax disk ls --node node-1 2>/dev/null | awk '$3 == "block" && $5 == "true"')" ]; }

# The selector must format the drive, but neither a blank volume of another system nor a blank block volume of Addax.
drive=$(on_node 'truncate -s 256M /var/lib/addax/drive && losetup -f /var/lib/addax/drive')
volume=$(on_node 'truncate -s 256M /var/lib/addax/volume && losetup -f /var/lib/addax/volume')
foreign unused Block "$volume"
claim blank addax 'volumeMode: Block'
on=node-1 pod blank 'volumeDevices: [{name: data, devicePath: /dev/data}]'
await condition=Ready pod/blank
for section in '1. Label the storage nodes' '2. Write the values' '3. Apply the values'; do follow "$section"; done
eventually has_selected_disk
follow '4. Check the disks'
listing=$(addax disk ls --node node-1 2>&1)
[[ $listing = *"excludes $volume, because a PersistentVolume refers to it"* && $listing != *confirmation* ]]
is "the list of selected devices" "$(awk '$3 == "block" { print $4 }' <<<"$listing")" "$drive"
is "the start of the claim" "$(inside blank 'head -c 1048576 /dev/data | md5sum')" "$(head -c 1048576 /dev/zero | md5sum)"

follow Undo
has_selected_disk
kubectl delete pod/blank pvc/{blank,unused} pv/unused
all_is_gone
eventually addax disk remove node-1 "$(awk '$3 == "block" { print $2 }' <<<"$listing")"
on_node "losetup -d $drive && losetup -d $volume && rm /var/lib/addax/drive /var/lib/addax/volume"
