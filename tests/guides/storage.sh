# shellcheck shell=bash
# shellcheck disable=SC2154  # run.sh sets $work.
# Functions for the local scripts of the pages about disks and volumes.

# Lets the commands of a page continue when `addax status` reports findings.
allow_findings() {
	# shellcheck disable=SC2317,SC2329  # The page's shell calls this function.
	addax() { command addax "$@" || [[ $1 = status && $? = [34] ]]; }
	export -f addax
}

# drive NAME SIZE: creates the blank block device $work/NAME. It is a loop device over a FUSE file, and is detached when the
# script ends. After `kill_drive NAME`, all of its I/O fails.
drive() {
	local loop
	truncate -s "$2" "$1.medium"
	touch "$1.fuse"
	nbdfuse --pidfile "$1.pid" "$1.fuse" --command nbdkit -s --filter=error file "$1.medium" error=EIO error-rate=1 error-file="$work/$1.dead" &>"$1.log" &
	eventually test -s "$1.pid"
	loop=$(losetup --find --show --direct-io=on "$1.fuse")
	loops+=("$loop")
	trap 'tear_down_local; losetup --detach "${loops[@]}"' EXIT
	ln -s "$loop" "$1"
}
kill_drive() { touch "$work/$1.dead"; }

# mount_with_data VOLUME: mounts a volume at /mnt/VOLUME, and writes the file that `has_data` compares.
mount_with_data() {
	addax -q mount "$1" "/mnt/$1" >/dev/null
	seq -f 'line %0506.0f' 8192 >"$work/expected"
	dd if="$work/expected" of="/mnt/$1/file" bs=1M conv=fsync status=none
}
has_data() { dd if="/mnt/$1/file" bs=1M iflag=direct status=none | cmp - "$work/expected"; }

volume_has() { addax volume show "$1" -o json | jq -e ".[0] | $2" >/dev/null; }
is_healthy() { volume_has "$1" '.status.robustness == "healthy" and (.status.config.inSync | length) == .spec.numberOfReplicas'; }
objects() { kubectl --kubeconfig "$ADDAX_DIR/kubeconfig" -n addax-system "$@"; }

# Prints NODE/DISK for each replica of a volume, sorted and on one line.
disks_of() {
	objects get replicas.addax.io -o json |
		jq -r --arg volume "$1" '[.items[].spec | select(.volumeName == $volume) | "\(.nodeID)/\(.diskID)"] | sort | join(" ")'
}
