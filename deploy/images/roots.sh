#!/bin/sh
# roots.sh PROGRAMS OUT: makes OUT/addax and OUT/addax-node, all that the images hold, from the folder with our programs and from this
# Debian machine's tools. What is taken from a package comes with its libraries, its copyright, and its record for scanners.
set -eu
programs=$1 out=$2
PATH="$PATH:/usr/sbin:/sbin"
tools="blockdev btrfs cryptsetup e2fsck fsfreeze fstrim mkfs.btrfs mkfs.ext4 mkfs.xfs modprobe mount nbd-client resize2fs umount xfs_growfs"

# A file of this machine, at its own path or at another.
take() {
	[ ! -e "$root${2:-$1}" ] || return 0
	mkdir -p "$(dirname "$root${2:-$1}")"
	cp -L "$1" "$root${2:-$1}"
	file=$(realpath "$1")
	# Packages may know it by its name before /usr was merged.
	package=$(dpkg-query -S "$file" "${file#/usr}" 2>/dev/null | sed -n '/^diversion/d; s/: .*//p' | head -n 1)
	install -D -m 644 "/usr/share/doc/${package%:*}/copyright" "$root/usr/share/doc/${package%:*}/copyright"
	mkdir -p "$root/var/lib/dpkg/status.d"
	dpkg-query -s "$package" >"$root/var/lib/dpkg/status.d/${package%:*}"
}

# A static program has none.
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

cp -a "$root" "$out/addax-node"
root=$out/addax-node
ours addax-engine
for tool in $tools; do
	path=$(command -v "$tool") || { echo "$tool is not installed; the Containerfile names the packages" >&2 && exit 1; }
	take "$path" "/usr/bin/$tool"
	libraries "$path"
done
take /etc/mke2fs.conf
# The C library opens it by itself when a thread of cryptsetup ends.
take "$(ldconfig -p | sed -n 's/.*libgcc_s\.so\.1 .*=> //p' | head -n 1)"
ln -s /proc/self/mounts "$root/etc/mtab"
