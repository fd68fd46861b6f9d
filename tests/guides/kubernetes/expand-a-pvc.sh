# shellcheck shell=bash
# Native nodes may lack CAP_SYS_RESOURCE, without which Linux does not expand a mounted ext4.
type=ext4
! is_native || type=xfs
echo "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: expandable}, provisioner: csi.addax.io,
	allowVolumeExpansion: true, parameters: {csi.storage.k8s.io/fstype: $type}}" | apply
size=1Gi claim data expandable
pod data
await condition=Ready pod/data
inside data 'echo hello >/data/greeting'
PVC=data POD=data MOUNT=/data SIZE=2Gi follow
(($(inside data 'df -m /data' | awk 'END { print $(NF - 4) }') > 1800))
is "the file" "$(inside data 'cat /data/greeting')" hello
kubectl delete pod/data pvc/data storageclass/expandable
all_is_gone
