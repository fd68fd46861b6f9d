#!/bin/bash
# Usage: systemd.sh STEP [ARGUMENT...]
# The steps of guest_systemd.rs. The step `pack` runs on the host, and all others run in the guest.
set -eEuxo pipefail
# Linux's nvme-tcp raises SIGPIPE in a process that writes while its target restarts.
trap '' PIPE
export ADDAX_DIR=/var/lib/addax
mount=/srv/data

# Repeats a command until it succeeds, for at most three minutes.
eventually() {
	local deadline=$((SECONDS + 180))
	until "$@"; do
		((SECONDS < deadline))
		sleep 1
	done
}

# Fails if its input has any text, and prints that text.
is_empty() {
	! grep .
}

# Usage: pack BINARY_DIR CONTROLLER_ADDRESS
# Creates root.tar with the guest's files in the current directory. They include the credentials of the host store-1 in the
# Kubernetes cluster of KUBECONFIG.
pack() {
	local repository package
	repository=$(realpath "$(dirname "$0")/../../../..")
	export DPKG_DEB_COMPRESSOR_TYPE=none
	mkdir -p test/{release,next}
	if [ -n "${ADDAX_RELEASE:-}" ]; then
		(cd "$repository" && cp "$ADDAX_RELEASE"/addax_*_amd64.deb "$OLDPWD/test/release")
	else
		"$repository/deploy/debian/package.sh" "$1" test/release
	fi
	package=$(echo test/release/addax_*_amd64.deb)
	# The next release has other digests, because `addax upgrade` does not restart a process whose binary is unchanged.
	dpkg-deb --raw-extract "$package" next
	sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
	echo next | tee -a next/usr/bin/addax next/usr/bin/addax-engine
	rm -f next/DEBIAN/md5sums
	dpkg-deb --root-owner-group --build next test/next
	cp "$0" "$repository"/{tests/support/scripts/follow.sh,docs/{limits/plain-hosts,tasks/mount-a-volume}.md} test
	kubectl -n addax-system create token addax-host-store-1 >test/api-token
	kubectl -n addax-system create token addax-host-store-1 --audience addax.io >test/token
	kubectl config view --flatten >test/admin.kubeconfig
	sed 's|token: .*|tokenFile: /etc/addax/api-token|' test/admin.kubeconfig >test/kubeconfig
	echo "NODE_ARGS='--node store-1 --address 10.0.2.15:7450 --controller-address $2'" >test/node-args
	tar -cf root.tar test
	rm -r next test
}

# Makes systemd the first process of the next boot, and does what the installation scripts of Debian's packages would do.
prepare() {
	sed '/busybox mount /d' /init >/sbin/channel
	ln -sf /usr/lib/systemd/systemd /init
	cat >/etc/systemd/system/channel.service <<-END
		[Unit]
		DefaultDependencies=no
		Before=sysinit.target
		[Service]
		ExecStart=/bin/sh /sbin/channel
	END
	systemctl add-wants sysinit.target channel.service
	# These units are slow under emulation, and the test does not need them.
	systemctl mask getty.target ldconfig.service systemd-{hwdb-update,udev-trigger,logind,journal-catalog-update}.service \
		sys-{fs-fuse-connections,kernel-{config,debug,tracing}}.mount modprobe@.service
	systemd-machine-id-setup
	mkdir -p /var/log/journal
	printf '#!/bin/sh\nexec "$@"\n' >/bin/sudo
	chmod +x /bin/sudo
	sync
}

wait_for_boot() {
	systemctl is-system-running --wait
	# Under emulation, the kernel's self-test before its first key exchange exceeds the connection timeout.
	echo 1 >/sys/module/cryptomgr/parameters/notests
}

# The command of load.service. It writes random data to a ring of files, and verifies each file before it writes it again.
load() {
	set +x
	local slot=0 is_stopping=false
	trap is_stopping=true TERM
	mkdir -p /copy $mount/load
	until $is_stopping; do
		slot=$(((slot + 1) % 16))
		[ ! -e /copy/$slot ] || dd if=$mount/load/$slot bs=256k iflag=direct status=none | cmp - /copy/$slot
		head -c 256k /dev/urandom >/copy/$slot
		dd if=/copy/$slot of=$mount/load/$slot bs=16k oflag=direct conv=fsync status=none
		echo >>/run/rounds
		# An emulated CPU is too slow for both a continuous load and an upgrade.
		sleep 1
	done
}

# Starts the load as a service that needs the volume, with the settings that the guide recommends.
start_load() {
	# shellcheck disable=SC2016
	sed -n '/^```ini$/,/^```$/{/^```/!p}' /test/mount-a-volume.md >/etc/systemd/system/load.service
	printf '%s\n' 'ExecStart=/test/systemd.sh load' KillMode=mixed >>/etc/systemd/system/load.service
	systemctl add-wants multi-user.target load.service
	systemctl start load
	wait_for_load
}

# Waits for a round of the load that starts after this call.
wait_for_load() {
	: >/run/rounds
	has_ended_or_advanced() { [ "$(wc -l </run/rounds)" -gt 1 ] || ! systemctl is-active --quiet load; }
	eventually has_ended_or_advanced
	systemctl is-active load
}

# Stops the load, and compares the data on the volume, not that in the page cache, with its copy.
verify() {
	wait_for_load
	systemctl stop load
	[ "$(systemctl show --value --property Result load)" = success ]
	sync
	echo 1 >/proc/sys/vm/drop_caches
	diff -r /copy $mount/load
}

# Kills the main process of each service, and waits until systemd has replaced it.
crash() {
	local unit
	local -A old
	has_restarted() {
		[ "$(systemctl show --value --property MainPID "$1")" != "${old[$1]}" ] && systemctl is-active "$1"
	}
	for unit; do old[$unit]=$(systemctl show --value --property MainPID "$unit"); done
	kill -KILL "${old[@]}"
	for unit; do eventually has_restarted "$unit"; done
}

# Prints the processes that execute an installed binary whose name matches the pattern, with their executables.
processes() {
	find /proc -maxdepth 2 -name exe -lname "/usr/bin/$1" -printf '%p %l\n' 2>/dev/null || true
}

check_plugin() {
	curl -sSf --unix-socket /run/docker/plugins/addax.sock --data '{}' http://plugin/VolumeDriver.List | grep '"Name":"data"'
}

install_package() {
	wait_for_boot
	(cd /test/release && /test/follow.sh /test/plain-hosts.md 'On one machine')
	addax volume attach data --node node-1 --host-nqn "$(cat /etc/nvme/hostnqn)"
	# The command only warns about unknown settings.
	systemd-analyze verify /usr/lib/systemd/system/addax*.service 2>&1 | is_empty
	addax volume detach data --yes
	addax mount data $mount
	systemctl is-active addax-connect
	systemctl enable --now addax-volume-plugin
	check_plugin
}

# Checks that the volume is mounted through the userspace initiator, which runs in its transient service.
check_initiator() {
	[[ $(findmnt --noheadings --output SOURCE $mount) = /dev/loop* ]]
	systemctl is-active addax-initiator
	[ "$(systemctl show --value --property Transient addax-initiator)" = yes ]
}

# Prints the used MiB that the volume and its replica report, and the MiB that the node's sparse disk file occupies.
used_mib() {
	addax volume show data | awk '/^data(-r-[a-z0-9]+)? / { for (i = 2; i <= NF; i++) if ($i == "MiB") print int($(i - 1)) }'
	du -m /var/lib/addax/nodes/node-1/disks/disk-1 | cut -f 1
}

trim() {
	local full trimmed
	dd if=/dev/urandom of=$mount/deleted bs=1M count=32 conv=fsync
	is_full() { mapfile -t full < <(used_mib) && ((${#full[@]} == 3 && full[0] >= 32 && full[1] >= 32 && full[2] >= 32)); }
	eventually is_full
	rm $mount/deleted
	sync
	fstrim $mount
	# The load can allocate up to 4 MiB meanwhile.
	is_trimmed() {
		mapfile -t trimmed < <(used_mib)
		((${#trimmed[@]} == 3 && full[0] - trimmed[0] >= 24 && full[1] - trimmed[1] >= 24 && full[2] - trimmed[2] >= 24))
	}
	eventually is_trimmed
	echo "used MiB before and after: ${full[*]}, ${trimmed[*]}"
	wait_for_load
}

restart_services() {
	local engine
	engine=$(processes addax-engine)
	crash addax addax-connect addax-volume-plugin
	wait_for_load
	[ "$(processes addax-engine)" = "${engine:?}" ]
	systemctl restart addax addax-connect addax-volume-plugin
	wait_for_load
	[ "$(processes addax-engine)" != "$engine" ]
	check_plugin
}

upgrade() {
	apt install --yes /test/next/addax_*.deb
	processes 'addax*' | grep 'addax-engine (deleted)'
	wait_for_load
	addax upgrade --dry-run
	addax upgrade
	systemctl restart addax-connect addax-volume-plugin
	wait_for_load
	processes 'addax* (deleted)' | is_empty
}

reboot_machine() {
	# Only the unmount flushes this file.
	head -c 1M /dev/urandom | tee /copy/unflushed >$mount/load/unflushed
	systemctl reboot
}

# Usage: after_reboot [SERVICE...]
# The arguments are further services that must have stopped after the unmount.
after_reboot() {
	wait_for_boot
	journalctl --boot -1 --output cat _PID=1 >/tmp/shutdown
	last_line() { grep -n "^$1" /tmp/shutdown | tail -n 1 | cut -d : -f 1; }
	local unmounted unit
	unmounted=$(last_line 'Unmounted srv-data.mount')
	(($(last_line 'Stopped load') < unmounted))
	for unit in addax addax-connect "$@"; do (($(last_line "Stopping $unit.service") > unmounted)); done
	tail -n "+$(last_line 'Stopping load')" /tmp/shutdown | { ! grep -E 'Failed|timed out'; }
	systemctl is-active addax addax-connect addax-volume-plugin load
	verify
	# addax-connect ends a denial by itself, so only the logs show that there was one.
	{ journalctl --output cat --unit 'addax*' && cat /var/lib/addax/log/*; } | { ! grep -E 'power loss|(is|are) denied'; }
}

# Turns the machine into a host outside a Kubernetes cluster, as docs/limits/plain-hosts.md describes.
serve_kubernetes() {
	addax unmount data
	systemctl disable --now addax addax-volume-plugin
	processes addax-engine | is_empty
	rm -r /var/lib/addax /copy
	install -D -m 600 -t /etc/addax /test/{kubeconfig,token,api-token}
	{ cat /test/node-args && echo "MANAGER_ARGS='--disk-size 1GiB'"; } >>/etc/default/addax
	systemctl enable --now addax-agent addax-manager

	export ADDAX_KUBECONFIG=/test/admin.kubeconfig
	eventually addax volume create data --size 64MiB --replicas 1
	addax mount data $mount
	systemctl start load
	local engine
	engine=$(processes addax-engine)
	crash addax-agent addax-manager
	wait_for_load
	systemctl restart addax-agent addax-manager
	# A snapshot needs both the manager and the agent.
	addax snapshot create data
	verify
	[ "$(processes addax-engine)" = "${engine:?}" ]
}

"$@"
