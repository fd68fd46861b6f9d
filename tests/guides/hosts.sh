# shellcheck shell=bash disable=SC2154  # run.sh sets $work.
# Machines for the pages about plain hosts. Each one has its own network, mount and process namespaces, and its own /var/lib.
# Machine N has the address 192.0.2.1N, which $NODEN holds. The script itself is the reader's workstation, at 192.0.2.1.
# Stand-ins replace ssh, scp, apt-get and systemctl, so that the commands of a page run unchanged.

export MACHINES=$work/machines
ip link add hub up type bridge
ip address add 192.0.2.1/24 dev hub

stand_in() { { echo '#!/bin/bash' && cat; } >"$work/bin/$1" && chmod +x "$work/bin/$1"; }

stand_in ssh <<-'END'
	[ "$1" != -t ] || shift
	exec nsenter --target "$(<"$MACHINES/${1#root@}/pid")" --net --mount --pid --wd="$MACHINES" \
		env -u ADDAX_DIR bash -c "set -a; . /etc/environment; set +a; ${*:2}"
END
# The machines share the workstation's other directories, and the binaries are on the PATH already.
stand_in scp </dev/null
stand_in apt-get </dev/null
# Runs the commands of the units in deploy/systemd.
stand_in systemctl <<-'END'
	unit=${!#}
	unit=${unit%.service}
	pid=$(cat "/run/$unit.pid" 2>/dev/null)
	is_active() { kill -0 "$pid" 2>/dev/null; }
	start() { setsid "$@" </dev/null &>>"/var/lib/addax-connect/$unit.log" & echo $! >"/run/$unit.pid"; }
	case $1:$unit in
	enable:addax | start:addax)
		is_active && exit
		NOTIFY_SOCKET=/run/notify.$$
		export NOTIFY_SOCKET
		timeout 180 perl -MIO::Socket::UNIX -e '$socket = IO::Socket::UNIX->new(Type => SOCK_DGRAM, Local => $ENV{NOTIFY_SOCKET});
			$socket->recv($_, 4096) until /READY=1/' &
		listener=$!
		until [ -S $NOTIFY_SOCKET ]; do sleep 0.1; done
		start addax --dir /var/lib/addax up --supervise --nodes 1
		wait $listener
		;;
	enable:addax-connect) is_active || start addax connect --follow ;;
	disable:* | stop:*)
		! is_active || kill "$pid"
		while is_active; do sleep 0.1; done
		;;
	*) exit 1 ;;
	esac
END

# machines N...: switches machines on.
machines() {
	local number directory
	for number; do
		export "NODE$number=192.0.2.1$number"
		directory=$MACHINES/192.0.2.1$number
		mkdir -p "$directory/lib/addax-connect"
		touch "$directory/environment"
		# The loop reaps the daemons of the machine.
		# shellcheck disable=SC2016
		unshare --net --mount --pid --mount-proc --kill-child bash -ec '
			mount --bind "$0/lib" /var/lib
			mount --bind "$0/environment" /etc/environment
			for directory in /mnt /run /dev/shm; do mount -t tmpfs tmpfs $directory; done
			touch "$0/on"
			while :; do sleep 1000 & wait; done' "$directory" </dev/null &
		eventually test -e "$directory/on"
		pgrep -P $! >"$directory/pid"
		ip link add "port$number" up master hub type veth peer name eth0 netns "$(<"$directory/pid")"
		on "$number" "ip link set lo up && ip link set eth0 up && ip address add 192.0.2.1$number/24 dev eth0"
	done
}

# on N COMMAND...: runs a command on a machine.
# shellcheck disable=SC2029
on() { ssh "root@192.0.2.1$1" "${@:2}"; }

# power_off N...: kills all processes of machines that have no mounted volume.
power_off() {
	local number
	for number; do
		ip link delete "port$number"
		kill -KILL "$(<"$MACHINES/192.0.2.1$number/pid")"
		rm "$MACHINES/192.0.2.1$number"/{pid,on}
	done
}

# plain_cluster [--control-plane]: starts a cluster on the machines 1 to 3. Without the option, only node-1 is a control node.
plain_cluster() {
	local number
	machines 1 2 3
	for number in 1 2 3; do echo ADDAX_DIR=/var/lib/addax >"$MACHINES/192.0.2.1$number/environment"; done
	on 1 addax -q up --address "$NODE1" --disk-size 100GiB >/dev/null
	for number in 2 3; do
		on $number addax -q join "$(on 1 addax -q join-token node-$number "$@")" --address 192.0.2.1$number --disk-size 100GiB
	done
}

tear_down_machines() {
	local machine
	tear_down_local
	for machine in "$MACHINES"/*/pid; do
		[ ! -e "$machine" ] || ssh "root@$(basename "${machine%/pid}")" "$(declare -f tear_down_local); tear_down_local"
	done
}
trap 'status=$?; tear_down_machines; exit $status' EXIT
