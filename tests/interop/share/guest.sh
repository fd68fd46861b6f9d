#!/bin/sh
# The guest's part of tests/e2e/tests/guest/guest_share.rs. Usage: guest.sh FUNCTION ARGUMENTS
#
# Each machine is a network namespace on one bridge: node-1 and node-2 (10.0.2.21 and 22) can serve the share at
# 10.0.2.50, the clients a and b (31 and 32) mount it, and the client c (33) is denied. The machines have the same numbers
# in fd00::/64. The cluster has no Services, so direct_service moves the address of the share to its serving node.
# Tools are named by their paths where BusyBox has an applet of the same name.
set -eu
cd /share

fail() {
	echo "$*" >&2
	exit 1
}

now() { cut -d. -f1 /proc/uptime; }

eventually() {
	deadline=$(($(now) + 240))
	until "$@"; do
		[ "$(now)" -lt $deadline ] || fail "timed out: $*"
		sleep 0.5
	done
}

on() {
	namespace=$1
	shift
	/sbin/nsenter --net="/run/netns/$namespace" "$@"
}

logs() {
	grep -vE ':(DBUS|TIRPC|THREAD|NFS CB|NFS STARTUP) :' ./*.log | tail -n 120
	dmesg | tail -n 30
}

# start_nodes IP:PORT:RELAY...: each argument is an address of the cluster and the port of its relay on the host.
start_nodes() {
	for module in crc32c_generic ext4 loop bridge veth nfsv4 nvme-tcp; do modprobe $module; done
	mkdir -p /var
	ln -s /run /var/run
	ln -sf /proc/mounts /etc/mtab
	hostname guest
	echo '127.0.0.1 localhost guest' >/etc/hosts
	/sbin/ip link add br0 address "$(cat /sys/class/net/eth0/address)" type bridge
	/sbin/ip address flush dev eth0
	/sbin/ip link set eth0 master br0
	/sbin/ip address add 10.0.2.15/24 dev br0
	/sbin/ip link set br0 up
	for machine in node-1:21 node-2:22 a:31 b:32 c:33; do
		name=${machine%:*}
		/sbin/ip netns add "$name"
		/sbin/ip link add "to-$name" type veth peer name lan netns "$name"
		/sbin/ip link set "to-$name" master br0 up
		on "$name" sh -ec "ip link set lo up; ip address add 10.0.2.${machine#*:}/24 dev lan; ip link set lan up"
		on "$name" /sbin/ip address add "fd00::${machine#*:}/64" dev lan nodad
	done
	for relay; do
		address=${relay%:*}
		# The kernel reconnects NVMe controllers from the initial namespace.
		for place in 'on node-1' 'on node-2' ''; do
			$place socat -b 65536 "TCP-LISTEN:${address#*:},bind=${address%:*},fork,nodelay" \
				"TCP:10.0.2.2:${relay##*:},nodelay" 2>/dev/null &
		done
	done
	for node in node-1 node-2; do
		on $node addax --kubeconfig kubeconfig csi node --node-id $node --endpoint unix:///share/$node.sock \
			--no-host-keys --state-dir /share/$node --share-dir /run/$node >$node.log 2>&1 &
		eventually test -S $node.sock
	done
}

# direct_service NODE: does the work of kube-proxy. A node that had the address before must be off the bridge.
direct_service() {
	on "$1" /sbin/ip address add 10.0.2.50/24 dev lan
	on "$1" /sbin/ip address add fd00::50/64 dev lan nodad
	for client in a b c; do on $client /sbin/ip neighbor flush dev lan; done
}

# mount_nfs CLIENT SERVER DIRECTORY: the host name gives each client its own NFS client ID.
mount_nfs() {
	mkdir -p "$3"
	case $2 in *:*) source="[$2]" ;; *) source=$2 ;; esac
	on "$1" unshare -u sh -ec "hostname client-$1; /sbin/mount -n -i -t nfs4 -o $(cat options),addr=$2 '$source:/data' $3"
}

# mount_clients ADDRESS OPTIONS
mount_clients() {
	echo "$1" >address
	echo "$2" >options
	mount_nfs a "$1" /mnt/a
	mount_nfs b "$1" /mnt/b
	case $1 in *:*) server="TCP6:[$1]" ;; *) server="TCP4:$1" ;; esac
	on a socat -u /dev/null "$server:2049,lowport,connect-timeout=60"
	if on c socat -u /dev/null "$server:2049,lowport,connect-timeout=5"; then fail "a removed client reached the server"; fi
	[ ! -e /mnt/a/.addax-nfs ] || fail "the recovery state is in the export"
}

is_expanded() { [ $(($(stat -f -c '%b * %S' /mnt/a))) -gt $((128 << 20)) ]; }
check_expansion() { eventually is_expanded; }

# writer CLIENT: holds one lock throughout, and appends numbered records to a common file under another lock.
writer() {
	trap 'echo $? >$client.exit' EXIT
	client=$1 count=0
	exec 8>>"/mnt/$1/held-$1"
	/sbin/flock 8
	until [ -e stop ]; do
		count=$((count + 1))
		exec 9>>"/mnt/$1/records"
		/sbin/flock 9
		echo "$1 $count" >&9
		sync "/mnt/$1/records"
		exec 9>&-
		# Linux fails this write if the lock was lost.
		echo $count >&8
		sync "/mnt/$1/held-$1"
		echo "$1 $count $(now)" >>"$1.acknowledged"
		sleep 0.3
	done
}

has_written() {
	[ ! -e "$1.exit" ] || fail "the writer on client $1 failed"
	[ "$(wc -l <"$1.acknowledged")" -ge "$2" ]
}

start_workload() {
	mount -t tracefs tracefs /sys/kernel/tracing
	echo 8192 >/sys/kernel/tracing/saved_cmdlines_size
	echo 1 >/sys/kernel/tracing/events/nfs4/nfs4_set_lock/enable
	for client in a b; do
		: >$client.acknowledged
		sh guest.sh writer $client >$client.log 2>&1 &
		eventually has_written $client 5
	done
}

kill_server() {
	now >killed
	kill -KILL "$(cat /run/node-*/data/ganesha.pid)"
}

has_no_processes() { [ -z "$(/sbin/ip netns pids "$1")" ]; }

# The nodes share a kernel. Deleting the controller before the unmount discards the page cache, as a power loss would.
kill_node() {
	processes=$(/sbin/ip netns pids "$1")
	now >killed
	/sbin/ip link set "to-$1" down
	echo "$processes" | xargs kill -KILL || true
	# While a dying relay keeps its connection open, the deletion waits for a timeout that is longer than the NFS grace period.
	eventually has_no_processes "$1"
	for controller in /sys/class/nvme/*; do echo 1 >"$controller/delete_controller"; done
	/sbin/umount -n -c -l "/run/$1/data/root"
}

check_recovery() {
	for pair in a:b b:a; do
		client=${pair%:*}
		eventually has_written "$client" $(($(wc -l <"$client.acknowledged") + 5))
		code=0
		/sbin/flock -n -E 42 7 7>>"/mnt/${pair#*:}/held-$client" || code=$?
		[ $code = 42 ] || fail "client $client lost its lock (flock exited with $code)"
		awk -v killed="$(cat killed)" 'NR > 1 && $3 >= killed && $3 - last > pause { pause = $3 - last } { last = $3 }
			END { print "client", $1, "paused for", pause + 0, "s" }' "$client.acknowledged"
	done
}

check_writes() {
	touch stop
	for client in a b; do
		eventually test -s $client.exit
		[ "$(cat $client.exit)" = 0 ] || fail "the writer on client $client failed"
		eventually /sbin/umount -n /mnt/$client
	done
	# A new mount has no cached data.
	mount_nfs a "$(cat address)" /mnt/a
	cut -d' ' -f1,2 ./*.acknowledged | sort >expected
	sort /mnt/a/records | diff expected -
	for client in a b; do cut -d' ' -f2 $client.acknowledged | diff - /mnt/a/held-$client; done
	if dmesg | grep -iE 'NFS.*(reclaim failed|fileid changed)'; then fail "a client reported lost state"; fi
	# The kernel's "lost locks" message also counts lock requests that are still waiting. The trace has the result of each
	# reclaim, because only the state manager threads reclaim locks.
	dmesg | grep 'NFS.*lost' || true
	grep "$(cat address)-man" /sys/kernel/tracing/trace >reclaims || true
	if grep -v ' error=0 ' reclaims; then fail "the server denied the reclaim of a lock"; fi
	[ "$(wc -l <reclaims)" -ge 4 ] || fail "two clients did not each reclaim a lock twice: $(tail -n 40 /sys/kernel/tracing/trace)"
	echo "all $(wc -l <reclaims) locks were reclaimed"
	echo "all $(wc -l <expected) acknowledged records are present"
}

check_cleanup() {
	if grep /run/node- /proc/mounts || pidof ganesha.nfsd; then fail "the server did not clean up"; fi
	[ -z "$(ls /sys/class/nvme)" ] || fail "the volume is still connected"
}

run_fsx() { fsx -N 2000 -S 1 -P /tmp /mnt/a/fsx; }

# failures NAME: runs pjdfstest in /mnt/NAME, and lists the failed tests in NAME.failed.
failures() {
	NO_COLOR=1 pjdfstest -c /share/pjdfstest.toml -p "/mnt/$1" >"pjdfstest-$1.log" 2>&1 || true
	grep '^Summary' "pjdfstest-$1.log" || fail "pjdfstest did not finish in /mnt/$1"
	awk '$2 == "FAILED" { print $1 }' "pjdfstest-$1.log" | sort >"$1.failed"
}

run_pjdfstest() {
	printf 'nobody:x:1001:1001::/:/bin/sh\ntests:x:1002:1002::/:/bin/sh\n' >>/etc/passwd
	printf 'nobody:x:1001:\ntests:x:1002:\nnogroup:x:1003:\n' >>/etc/group
	printf '[settings]\nnaptime = 0.05\n[dummy_auth]\nentries = [["nobody", "nobody"], ["tests", "tests"]]\n' >pjdfstest.toml
	failures a
	[ -s a.failed ] || return 0

	# The same server and configuration export a directory of a local file system.
	mkdir -p /plain/root /plain/recovery
	truncate -s 128M /tmp/plain
	/sbin/mke2fs -q -t ext4 -b 4096 /tmp/plain
	/sbin/mount -n -t ext4 -o loop /tmp/plain /plain/root
	sed 's|/run/node-./data|/plain|; s|addax-data|plain|' /run/node-*/data/ganesha.conf >plain.conf
	ganesha.nfsd -F -L STDERR -f /share/plain.conf -p /share/plain.pid >plain.log 2>&1 &
	eventually grep -q 'SERVER INITIALIZED' plain.log
	mount_nfs b 10.0.2.15 /mnt/plain
	failures plain
	grep -A1 ' FAILED$' pjdfstest-a.log
	while read -r name; do
		grep -qxF "$name" plain.failed || fail "$name fails only on the share"
	done <a.failed
}

"$@"
