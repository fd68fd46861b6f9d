#!/bin/sh
# Usage: package.sh BINARY_DIR OUT
# Builds OUT/addax_VERSION_ARCHITECTURE.deb from the three binaries in BINARY_DIR, and the web UI in BINARY_DIR/ui.
set -eu
umask 022
programs=$(realpath "$1") here=$(dirname "$(realpath "$0")")
mkdir -p "$2"
out=$(realpath "$2") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

mkdir -p root/DEBIAN root/usr/bin root/usr/share/bash-completion/completions debian
for program in addax addax-engine addax-perf; do strip -o "root/usr/bin/$program" "$programs/$program"; done
[ ! -d "$programs/ui" ] || { mkdir root/usr/share/addax && cp -r --no-preserve=mode "$programs/ui" root/usr/share/addax; }
ln -s addax root/usr/bin/kubectl-addax
root/usr/bin/addax completions bash >root/usr/share/bash-completion/completions/addax
mkdir -p root/usr/share/zsh/vendor-completions root/usr/share/fish/vendor_completions.d
root/usr/bin/addax completions zsh >root/usr/share/zsh/vendor-completions/_addax
root/usr/bin/addax completions fish >root/usr/share/fish/vendor_completions.d/addax.fish
install -D -m 644 -t root/lib/systemd/system "$here"/../systemd/*.service
install -D -m 644 "$here/../systemd/addax.default" root/etc/default/addax
install -D -m 644 "$here/containers.conf" root/etc/containers/containers.conf.d/50-addax.conf
install -D -m 644 "$here/../../LICENSE" root/usr/share/doc/addax/copyright
install -m 644 "$here"/../../docs/*.md root/usr/share/doc/addax
for section in guide design reference; do
	install -D -m 644 -t "root/usr/share/doc/addax/$section" "$here/../../docs/$section"/*.md
done

printf '%s\n' /etc/default/addax /etc/containers/containers.conf.d/50-addax.conf >root/DEBIAN/conffiles
# The package never starts or stops services, because the operator decides when volumes may pause. It never removes
# data.
for script in postinst postrm; do
	printf '#!/bin/sh\nset -e\n[ ! -d /run/systemd/system ] || systemctl daemon-reload\n' >"root/DEBIAN/$script"
	chmod 755 "root/DEBIAN/$script"
done
# dpkg-shlibdeps must run in a source package.
touch debian/control
cat >root/DEBIAN/control <<EOF
Package: addax
Version: $(root/usr/bin/addax --version | cut -d ' ' -f 2)
Architecture: $(dpkg --print-architecture)
Maintainer: The Addax authors
Installed-Size: $(du -sk root | cut -f 1)
Depends: $(dpkg-shlibdeps -O root/usr/bin/addax* | sed 's/^shlibs:Depends=//')
Recommends: e2fsprogs, nvme-cli, qemu-utils
Suggests: etcd-server, keyutils, ktls-utils, xfsprogs, btrfs-progs
Section: admin
Priority: optional
Description: replicated block storage over NVMe/TCP
 Addax mirrors volumes across disks or machines, so that they survive the loss
 of any one of them. This package contains the command-line tool, the node
 components and their systemd units.
EOF
dpkg-deb --root-owner-group --build root "$out"
