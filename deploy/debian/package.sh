#!/bin/sh
# Usage: package.sh BINARY_DIR OUT
# Builds OUT/addax_VERSION_ARCHITECTURE.deb from the three binaries in BINARY_DIR, the web UI in BINARY_DIR/ui and the
# notices in BINARY_DIR/third-party. Binaries for another architecture must be static, and need its binutils and QEMU.
set -eu
umask 022
programs=$(realpath "$1") here=$(dirname "$(realpath "$0")")
mkdir -p "$2"
out=$(realpath "$2") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

case $(LC_ALL=C readelf --file-header "$programs/addax") in
*X86-64*) architecture=amd64 cpu=x86_64 ;;
*AArch64*) architecture=arm64 cpu=aarch64 ;;
*) echo "$programs/addax is not a binary for amd64 or arm64" >&2 && exit 1 ;;
esac
emulator=
[ "$architecture" = "$(dpkg --print-architecture)" ] || emulator=qemu-$cpu-static
addax() { $emulator root/usr/bin/addax "$@"; }

mkdir -p root/DEBIAN root/usr/bin root/usr/share/bash-completion/completions debian
for program in addax addax-engine addax-perf; do "$cpu-linux-gnu-strip" -o "root/usr/bin/$program" "$programs/$program"; done
[ ! -d "$programs/ui" ] || { mkdir root/usr/share/addax && cp -r --no-preserve=mode "$programs/ui" root/usr/share/addax; }
ln -s addax root/usr/bin/kubectl-addax
addax completions bash >root/usr/share/bash-completion/completions/addax
mkdir -p root/usr/share/zsh/vendor-completions root/usr/share/fish/vendor_completions.d
addax completions zsh >root/usr/share/zsh/vendor-completions/_addax
addax completions fish >root/usr/share/fish/vendor_completions.d/addax.fish
mkdir -p root/usr/share/man/man1
addax man-pages root/usr/share/man/man1
chmod 644 root/usr/share/man/man1/*
gzip -9n root/usr/share/man/man1/*
install -D -m 644 -t root/lib/systemd/system "$here"/../systemd/*.service
install -D -m 644 "$here/../systemd/addax.default" root/etc/default/addax
install -D -m 644 "$here/containers.conf" root/etc/containers/containers.conf.d/50-addax.conf
install -D -m 644 "$here/../../LICENSE" root/usr/share/doc/addax/copyright
install -m 644 "$here"/../../docs/*.md root/usr/share/doc/addax
[ ! -d "$programs/third-party" ] || cp -r --no-preserve=mode "$programs/third-party" root/usr/share/doc/addax
for section in start tasks runbooks recovery concepts limits reference design images; do
	cp -r --no-preserve=mode "$here/../../docs/$section" root/usr/share/doc/addax
done

printf '%s\n' /etc/default/addax /etc/containers/containers.conf.d/50-addax.conf >root/DEBIAN/conffiles
# The package never starts or stops services, because the operator decides when volumes may pause. It never removes
# data.
for script in postinst postrm; do
	printf '#!/bin/sh\nset -e\n[ ! -d /run/systemd/system ] || systemctl daemon-reload\n' >"root/DEBIAN/$script"
	chmod 755 "root/DEBIAN/$script"
done
if readelf --dynamic root/usr/bin/addax | grep -q NEEDED; then
	# dpkg-shlibdeps must run in a source package.
	touch debian/control
	libraries=$(dpkg-shlibdeps -O root/usr/bin/addax*)
	libraries="Depends: ${libraries#shlibs:Depends=}"
else
	libraries=$(dpkg-query -W -f '${source:Package} (= ${source:Version}), ' "libc6-dev:$architecture" "libssl-dev:$architecture")
	libraries="Built-Using: ${libraries%, }"
fi
version=$(addax --version)
cat >root/DEBIAN/control <<EOF
Package: addax
Version: ${version#addax }
Architecture: $architecture
Maintainer: The Addax authors
Installed-Size: $(du -sk root | cut -f 1)
$libraries
Recommends: e2fsprogs, nvme-cli, qemu-utils
Suggests: cryptsetup-bin, etcd-server, keyutils, ktls-utils, xfsprogs, btrfs-progs
Section: admin
Priority: optional
Description: replicated block storage over NVMe/TCP
 Addax mirrors volumes across disks or machines, so that they survive the loss
 of any one of them. This package contains the command-line tool, the node
 components and their systemd units.
EOF
dpkg-deb --root-owner-group --build root "$out"
