#!/bin/sh
# Usage: roots.sh BINARY_DIR OUT [SPDK_DIR]
# Builds OUT/addax and OUT/addax-node, the root file systems of the images, from the Addax binaries and this Debian
# machine's tools. Each tool comes with its libraries, its copyright file and its package record for vulnerability
# scanners. With SPDK_DIR, the tree from which addax-spdk was built, it also builds OUT/addax-spdk.
set -eu
programs=$1 out=$2
PATH="$PATH:/usr/sbin:/sbin"
tools="blockdev btrfs cryptsetup e2fsck fsfreeze fstrim keyctl mkfs.btrfs mkfs.ext4 mkfs.xfs modprobe mount nbd-client qemu-img resize2fs tune2fs umount xfs_growfs"
# The servers and clients of shared file systems need these.
tools="$tools ganesha.nfsd setpriv ss"

# Copies a file from this machine, to the same path or to the path in the second argument.
take() {
	[ ! -e "$root${2:-$1}" ] || return 0
	mkdir -p "$(dirname "$root${2:-$1}")"
	cp -L "$1" "$root${2:-$1}"
	file=$(realpath "$1")
	# A package may list the file under its path from before the /usr merge.
	package=$(dpkg-query -S "$file" "${file#/usr}" 2>/dev/null | sed -n '/^diversion/d; s/: .*//p' | head -n 1)
	install -D -m 644 "/usr/share/doc/${package%:*}/copyright" "$root/usr/share/doc/${package%:*}/copyright"
	mkdir -p "$root/var/lib/dpkg/status.d"
	dpkg-query -s "$package" >"$root/var/lib/dpkg/status.d/${package%:*}"
}

# Copies the shared libraries of a binary. A static binary has none.
libraries() {
	for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*'); do take "$library"; done
}

ours() {
	mkdir -p "$root/usr/bin"
	strip -o "$root/usr/bin/$1" "$programs/$1"
	libraries "$programs/$1"
	install -D -m 644 "$(dirname "$0")/../../LICENSE" "$root/usr/share/doc/addax/LICENSE"
}

root=$out/addax
ours addax
if [ -d "$programs/ui" ]; then
	mkdir -p "$root/usr/share/addax"
	cp -r "$programs/ui" "$root/usr/share/addax"
	chmod -R a+rX "$root/usr/share/addax"
fi
[ ! -d "$programs/third-party" ] || cp -r "$programs/third-party" "$root/usr/share/doc/addax"
# Vulnerability scanners need the Debian release to which the package records belong.
install -D -m 644 /etc/os-release "$root/etc/os-release"
# Backup targets on public clouds need the CA certificates. The bundle is generated, so no package lists it.
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
install -D -m 644 /usr/share/doc/ca-certificates/copyright "$root/usr/share/doc/ca-certificates/copyright"

cp -a "$root" "$out/addax-node"
root=$out/addax-node
ours addax-engine
for tool in $tools; do
	path=$(command -v "$tool") || { echo "$tool is not installed; see the Containerfile for the required packages" >&2 && exit 1; }
	take "$path" "/usr/bin/$tool"
	libraries "$path"
done
take /etc/mke2fs.conf
take /etc/netconfig
# NFS-Ganesha loads its file system backend with dlopen.
backend=$(dpkg-query -L nfs-ganesha-vfs | grep '/libfsalvfs\.so$')
take "$backend"
libraries "$backend"
# The C library loads libgcc_s with dlopen when a cryptsetup thread exits.
take "$(ldconfig -p | sed -n 's/.*libgcc_s\.so\.1 .*=> //p' | head -n 1)"
ln -s /proc/self/mounts "$root/etc/mtab"

[ $# -gt 2 ] || exit 0
cp -a "$root" "$out/addax-spdk"
root=$out/addax-spdk
ours addax-spdk
"$(dirname "$0")/spdk-notices.sh" "$3" "$root/usr/share/doc/addax-spdk/spdk"
mkdir -p "$root/usr/lib/ssl" "$root/var/run" "$root/var/tmp"
# SPDK does not start without OpenSSL's configuration file. An empty one selects the defaults, not this machine's settings.
install -m 644 /dev/null "$root/usr/lib/ssl/openssl.cnf"
# libibverbs loads the drivers of RDMA devices with dlopen.
if ldd "$programs/addax-spdk" | grep -q libibverbs; then
	providers=$(dpkg-query -L ibverbs-providers) || { echo "SPDK was built with RDMA; install ibverbs-providers" >&2 && exit 1; }
	for provider in $(echo "$providers" | grep -E '\.driver$|-rdmav[0-9]+\.so$'); do
		take "$provider"
		libraries "$provider"
	done
fi
