#!/bin/bash
# Builds $WORK/disk, the root file system of a guest node: the usual guest system plus containerd, a kubelet, kube-proxy and
# the images of images.sh.
set -euo pipefail
root=$WORK/root

[[ ${ADDAX_KUBELET_RUN:-} != *storage-e2e* ]] || export STORAGE_SUITE=1
mkdir "$root"
(cd "$root" && busybox cpio -id <"$INITRD" 2>/dev/null)
tests/interop/kubelet/images.sh "$root"
release=$(ls "$root/lib/modules")
cp -a "$CACHE"/kernel-*/lib/modules/"$release" "$root/lib/modules"
depmod -b "$root" "$release"
mkdir -p "$root/opt/cni/bin"
cp "$CACHE"/containerd/usr/lib/cni/{ptp,host-local,loopback} "$root/opt/cni/bin"
for program in "$CACHE"/containerd/usr/{bin/containerd,bin/containerd-shim-runc-v2} "$CACHE"/kubernetes/bin/{kubelet,kube-proxy} \
	$(command -v crun mount umount losetup blockdev nft); do
	cp "$program" "$root/sbin"
	for library in $(ldd "$program" | grep -o '/[^ ]*'); do install -D "$library" "$root$library"; done
done
# Under emulation, crun starts containers much faster than runc.
ln -s crun "$root/sbin/runc"
cp tests/interop/kubelet/{guest-node,node} "$root/sbin"

mke2fs -q -t ext4 -d "$root" "$WORK/disk" 32G >/dev/null
rm -r "$root"
