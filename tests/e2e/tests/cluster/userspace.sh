#!/bin/bash
# Usage: unshare --mount userspace.sh readme|faults|removal|relay
# Mounts volumes of a local cluster on a kernel whose NVMe host is hidden. The Addax binaries must be on the PATH.
set -Eeuo pipefail
repository=$(realpath "$(dirname "$0")/../../../..")
work=$(mktemp -d)
export HOME=$work ADDAX_DIR=$work/.local/state/addax
cd "$work"

# Neither the machine's mounts and state nor its NVMe modules are visible.
mkdir -p /var/lib/addax-connect bin target
for directory in /mnt /run /var/lib/addax-connect /sys/module; do mount -t tmpfs tmpfs "$directory"; done
ln -s /bin/false bin/modprobe
printf '#!/bin/sh\nexec "$@"\n' >bin/sudo
chmod +x bin/sudo
ln -s "$(dirname "$(command -v addax)")" target/demo
PATH=$work/bin:$PATH

own() { pgrep --ns $$ --nslist net -f "$1"; }
finish() {
	local status=$?
	set +e
	trap - ERR
	[ $status = 0 ] || tail -n 30 /run/addax-initiator/*.log /var/lib/addax-connect/follower.log
	timeout 60 addax -q unmount data --force 2>/dev/null
	timeout 60 addax -q down --delete --yes
	pkill --ns $$ --nslist net -KILL -f '^[^ ]*addax(-engine)? (initiator|connect --follow)'
	rm -rf --one-file-system "$work"
	exit $status
}
trap finish EXIT
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND" >&2' ERR

eventually() {
	local deadline=$((SECONDS + 120))
	until "$@"; do
		((SECONDS < deadline)) || return 1
		sleep 0.2
	done
}
device() { findmnt -no SOURCE /mnt/data; }
has_size() { [ "$(blockdev --getsize64 "$(device)")" = "$1" ]; }
has_grown() { (($(df --output=size -BM /mnt/data | tr -dc 0-9) > $1)); }
is_gone() { ! grep -qs "$1" /sys/devices/virtual/block/loop*/loop/backing_file; }
backing_file() { cat "/sys/devices/virtual/block/$(basename "$(device)")/loop/backing_file"; }
can_resend() { [ "$(addax-engine initiator --probe)" = true ]; }

readme() {
	"$repository/tests/support/scripts/follow.sh" "$repository/README.md" 'Mount a volume' 2>&1 | tee output
	setpriv --dump | grep -q sys_resource || grep -q 'grows at its next mount' output
	local file
	file=$(backing_file)
	eventually has_size $((2 << 30))
	# Without CAP_SYS_RESOURCE, ext4 grows at its next mount.
	addax unmount data
	eventually is_gone "$file"
	addax mount data /mnt/data
	has_grown 1800
	[ "$(</mnt/data/greeting)" = hello ]
	addax unmount data
	addax volume rm data --erase --yes
}

# Returns after writes that began after the call have been acknowledged.
writes_continue() { dd if=/dev/urandom of=/mnt/data/probe bs=64k count=4 conv=fsync status=none; }

faults() {
	addax -q up --nodes 3 --disk-size 2GiB
	addax -q volume create data --size 320MiB --replicas 3 --sector-size 512
	addax -q mount data /mnt/data --fs-type xfs --node node-1 --tls
	addax volume show data | grep 'uses the userspace initiator'
	addax node show node-1 | grep 'initiator: the userspace initiator'
	head -c 4M /dev/urandom | tee expected >/mnt/data/kept
	(
		until [ -e stop ]; do
			fio --name=verified --filename=/mnt/data/verified --size=4M --rw=randwrite --bsrange=512-256k --ioengine=libaio --iodepth=96 \
				--direct=1 --fsync=64 --verify=crc32c --verify_fatal=1 --randseed=$RANDOM --output=fio.log || { cat fio.log && exit 1; }
		done
	) &
	local load=$!
	kill -KILL "$(own "^[^ ]*addax-engine .*/run/node-1.sock")"
	writes_continue
	if can_resend; then
		for _ in 1 2 3; do
			kill -KILL "$(own '^addax-engine initiator --serve')"
			writes_continue
		done
	fi
	addax -q volume move data --node node-2
	writes_continue
	addax -q host-secret rotate "$(addax host-secret ls -o json | jq -r '.[0].name // .[0].metadata.name')"
	addax -q volume expand data 640MiB
	eventually has_grown 500
	kill -KILL "$(own "^[^ ]*addax-engine .*/run/node-2.sock")"
	writes_continue
	touch stop
	wait $load
	fstrim /mnt/data
	addax -q unmount data
	addax -q mount data /mnt/data
	cmp expected /mnt/data/kept
	addax -q unmount data

	# The kernel zeroes a range by punching a hole, which must also work for a part of a 4 KiB block.
	local raw
	raw=$(addax -q connect data)
	[ "$(realpath "$(addax volume libvirt-xml data | grep -o "/dev/[^']*")")" = "$raw" ]
	dd if=expected of="$raw" bs=1M oflag=direct status=none
	for change in '--punch-hole -o 512 -l 1024' '--punch-hole -o 7680 -l 300032' '--zero-range -o 1049088 -l 8192'; do
		# shellcheck disable=SC2086  # a list of options
		fallocate $change expected && fallocate $change "$raw"
	done
	dd if="$raw" bs=1M count=4 iflag=direct status=none | cmp expected
	addax -q disconnect data
}

# A killed supervisor fails the I/O, and the follower then mounts the volume again.
removal() {
	addax -q up --nodes 1 --disk-size 1GiB
	addax -q volume create data --size 64MiB --replicas 1
	addax -q mount data /mnt/data
	local file
	file=$(backing_file)
	echo hello | dd of=/mnt/data/greeting conv=fsync status=none
	kill -KILL "$(own '^[^ ]*addax-engine initiator --temporary')"
	is_replaced() {
		local current
		current=$(backing_file 2>/dev/null) && [ "$current" != "$file" ]
	}
	eventually is_replaced
	[ "$(</mnt/data/greeting)" = hello ]

	# A forced unmount ends I/O that waits for a lost cluster.
	file=$(backing_file)
	addax -q down
	writes_continue &
	addax -q unmount data --force --timeout 3 || true
	if wait $!; then false; fi
	eventually is_gone "$file"
}

relay() {
	addax -q up --nodes 1 --disk-size 1GiB
	addax -q volume create data --size 64MiB --replicas 1
	local host=nqn.2014-08.org.example:host
	addax -q volume attach data --node node-1 --host-nqn $host >/dev/null
	mount -t tmpfs tmpfs /sys/class
	python3 "$repository/tests/e2e/tests/cluster/relay.py" $host "$(addax volume show data -o json | jq '.[0].status.endpoint')"
}

"$1"
