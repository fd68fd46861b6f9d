#!/bin/sh
# Installs the tools that the tests run from distribution packages, and does nothing if all are present.
# Supports Debian and its derivatives. Installation requires root.
set -eu

missing=
need() {
	PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null 2>&1 || missing="$missing $2"
}
need qemu-system-x86_64 qemu-system-x86
need valgrind valgrind
need nvme nvme-cli
need mke2fs e2fsprogs
need fio fio
need openssl openssl
need dpkg-shlibdeps dpkg-dev
need pkg-config pkg-config
pkg-config --exists openssl 2>/dev/null || missing="$missing libssl-dev"
need python3 python3
python3 -m pip --version >/dev/null 2>&1 || missing="$missing python3-pip"
need xz xz-utils
need zstd zstd
need mkfs.xfs xfsprogs
need modprobe kmod
need qemu-img qemu-utils
need jq jq
need pgrep procps
need nbdinfo libnbd-bin
need nbdkit nbdkit
need fusermount3 fuse3
need ip iproute2
need nsenter util-linux
need faketime faketime
need socat socat
need keyctl keyutils
need cryptsetup cryptsetup-bin
need dmsetup dmsetup
need lvm lvm2
need mkfs.btrfs btrfs-progs
need nbd-client nbd-client
need curl curl
need protoc protobuf-compiler
[ -e /usr/include/google/protobuf/descriptor.proto ] || missing="$missing libprotobuf-dev"
need ganesha.nfsd nfs-ganesha
dpkg-query -W -f '${Status}' nfs-ganesha-vfs 2>/dev/null | grep -q 'ok installed' ||
	missing="$missing nfs-ganesha-vfs"
[ -e /etc/libibverbs.d/rxe.driver ] || missing="$missing ibverbs-providers"
if [ -n "${SPDK_DIR:-}" ]; then
	dpkg-query -W -f '${Status}' libclang-dev 2>/dev/null | grep -q 'ok installed' || missing="$missing libclang-dev"
fi
# The guest's shell must be statically linked, so the regular busybox package is not sufficient.
dpkg-query -W -f '${Status}' busybox-static 2>/dev/null | grep -q 'ok installed' ||
	missing="$missing busybox-static"

# The guest's kernel is downloaded on first use, which needs the package lists.
lists() {
	apt-cache show --no-all-versions linux-image-amd64 >/dev/null 2>&1
}

if [ -n "$missing" ] || ! lists; then
	apt-get update -qq
fi
if [ -n "$missing" ]; then
	# shellcheck disable=SC2086  # a list of words
	DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $missing >/dev/null
fi
# Debian has neither Helm nor MinIO, and its kubectl is too old.
from_conda() {
	command -v "$1" >/dev/null && return
	work=$(mktemp -d)
	{ micromamba create -q -y -p "$work/env" -c conda-forge "$2" >/dev/null && install "$work/env/bin/$1" /usr/local/bin; } ||
		echo "cannot install $1 with micromamba; install it yourself, or the tests that need it will fail" >&2
	rm -r "$work"
}
from_conda helm kubernetes-helm=4.2
from_conda kubectl 'kubernetes-client>=1.31'
from_conda minio minio-server
# Debian's Go is too old, and a toolchain is more than one executable.
command -v go >/dev/null ||
	echo "go is not on the PATH; install Go 1.26 or newer for the tiers that need it, such as faults and kubernetes" >&2
# Under Debian 12's valgrind, a thread that waits in io_uring blocks all other threads of addax-spdk.
if [ -n "${SPDK_DIR:-}" ] && [ ! -x /opt/addax-valgrind/bin/valgrind ]; then
	micromamba create -q -y -p /opt/addax-valgrind -c conda-forge 'valgrind>=3.27' >/dev/null ||
		echo "cannot install valgrind 3.27 with micromamba; install it yourself, or one SPDK test will fail" >&2
fi
# Takes a program from the first available of the given packages. Installing the package would start a server.
unpack() {
	command -v "$1" >/dev/null && return
	program=$1
	shift
	folder=$(mktemp -d)
	for package; do
		(cd "$folder" && apt-get download -qq "$package" 2>/dev/null && dpkg-deb -x ./*.deb .) && break
	done
	install "$folder/usr/bin/$program" /usr/local/bin
	rm -r "$folder"
}
unpack promtool promtool prometheus
unpack prometheus prometheus
unpack etcd etcd-server
