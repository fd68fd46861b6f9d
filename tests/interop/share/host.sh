#!/bin/sh
# The host's part of tests/e2e/tests/guest/guest_share.rs. Usage: host.sh FUNCTION ARGUMENTS
set -eu
PATH=$PATH:/usr/sbin:/sbin

# install_tools DIRECTORY
install_tools() {
	env -u CARGO_TARGET_DIR cargo install --debug --root "$1" pjdfstest@0.2.2 fsx@0.3.2
}

# pack DIRECTORY ADDAX TOOLS CLUSTER: writes DIRECTORY/root.tar, which the guest unpacks.
pack() {
	root=$1/root
	mkdir -p "$root/sbin" "$root/share"
	cp tests/interop/share/guest.sh "$4/kubeconfig" "$root/share"
	for tool in "$2" "$3/bin/pjdfstest" "$3/bin/fsx" \
		blockdev dumpe2fs flock ganesha.nfsd ip mount nsenter resize2fs setpriv socat umount; do
		strip -o "$root/sbin/${tool##*/}" "$(command -v "$tool")"
	done
	fsal=$(echo /usr/lib/*/ganesha/libfsalvfs.so)
	ldd "$root"/sbin/* "$fsal" | grep -o '/[^ :]*\.so[^ :]*' | sort -u | xargs cp --parents -t "$root" /etc/netconfig
	tar -C "$root" -cf "$1/root.tar" .
}

"$@"
