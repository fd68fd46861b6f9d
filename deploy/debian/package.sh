#!/bin/sh
# package.sh PROGRAMS OUT: makes OUT/addax_VERSION_ARCHITECTURE.deb from the folder with the three programs.
set -eu
umask 022
programs=$(realpath "$1") here=$(dirname "$(realpath "$0")")
mkdir -p "$2"
out=$(realpath "$2") work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"

mkdir -p root/DEBIAN root/usr/bin root/usr/share/bash-completion/completions debian
for program in addax addax-engine addax-perf; do strip -o "root/usr/bin/$program" "$programs/$program"; done
ln -s addax root/usr/bin/kubectl-addax
root/usr/bin/addax completions bash >root/usr/share/bash-completion/completions/addax
install -D -m 644 -t root/lib/systemd/system "$here"/../systemd/*.service
install -D -m 644 "$here/../systemd/addax.default" root/etc/default/addax
install -D -m 644 "$here/../../LICENSE" root/usr/share/doc/addax/copyright
install -m 644 "$here"/../../docs/*.md root/usr/share/doc/addax
for section in guide design reference; do
	install -D -m 644 -t "root/usr/share/doc/addax/$section" "$here/../../docs/$section"/*.md
done

echo /etc/default/addax >root/DEBIAN/conffiles
# Nothing is started, and nothing stopped: when volumes may pause is for the operator to say. Data is never removed.
for script in postinst postrm; do
	printf '#!/bin/sh\nset -e\n[ ! -d /run/systemd/system ] || systemctl daemon-reload\n' >"root/DEBIAN/$script"
	chmod 755 "root/DEBIAN/$script"
done
# dpkg-shlibdeps wants to be in a source package.
touch debian/control
cat >root/DEBIAN/control <<EOF
Package: addax
Version: $(root/usr/bin/addax --version | cut -d ' ' -f 2)
Architecture: $(dpkg --print-architecture)
Maintainer: The Addax authors
Installed-Size: $(du -sk root | cut -f 1)
Depends: $(dpkg-shlibdeps -O root/usr/bin/addax* | sed 's/^shlibs:Depends=//')
Recommends: nvme-cli
Section: admin
Priority: optional
Description: replicated block storage over NVMe/TCP
 Volumes are mirrored to several disks or machines, and outlive the loss of
 any of them. This has the command line, the programs of a node, and units
 that run them.
EOF
dpkg-deb --root-owner-group --build root "$out"
