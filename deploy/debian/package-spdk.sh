#!/bin/sh
# Usage: package-spdk.sh BINARY_DIR OUT SPDK_DIR
# Builds OUT/addax-spdk_VERSION_ARCHITECTURE.deb from the addax-spdk in BINARY_DIR, which was built from SPDK_DIR.
set -eu
umask 022
programs=$(realpath "$1") here=$(dirname "$(realpath "$0")")
mkdir -p "$2"
out=$(realpath "$2") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
"$here/../images/spdk-notices.sh" "$3" "$work/root/usr/share/doc/addax-spdk/spdk"
cd "$work"

mkdir -p root/DEBIAN root/usr/bin debian
strip -o root/usr/bin/addax-spdk "$programs/addax-spdk"
install -m 644 "$here/../../LICENSE" root/usr/share/doc/addax-spdk/copyright
version=$(sed -n 's/^appVersion: //p' "$here/../Chart.yaml")
# dpkg-shlibdeps must run in a source package.
touch debian/control
libraries=$(dpkg-shlibdeps -O root/usr/bin/addax-spdk)
# libibverbs loads the drivers of RDMA devices with dlopen.
case $libraries in *libibverbs*) libraries="$libraries, ibverbs-providers" ;; esac
# The package openssl contains the configuration file without which SPDK does not start.
cat >root/DEBIAN/control <<EOF
Package: addax-spdk
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The Addax authors
Installed-Size: $(du -sk root | cut -f 1)
Depends: addax (= $version), openssl, ${libraries#shlibs:Depends=}
Recommends: kmod
Section: admin
Priority: optional
Description: SPDK data plane for Addax
 This data plane runs the Addax mirror inside SPDK, and adds PCIe NVMe drives
 and NVMe/RDMA. Select it with --data-plane spdk in /etc/default/addax.
EOF
dpkg-deb --root-owner-group --build root "$out"
