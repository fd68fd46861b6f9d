# shellcheck shell=bash disable=SC2154
# shellcheck source=tests/guides/hosts.sh
. "$root/tests/guides/hosts.sh"
# `ssh -t` gives these commands a terminal, at which the reader confirms them.
mv "$work/bin/ssh" "$work/bin/ssh-without-terminal"
stand_in ssh <<-'END'
	confirmation=
	case "$*" in
	-t*' --lost-node '*) confirmation="--yes-i-lose-writes ${!#}" ;;
	-t*) confirmation=--yes ;;
	esac
	exec ssh-without-terminal "$@" $confirmation
END
is_down() { on "$1" addax node ls | grep -Eq "^$2 +(False|Unknown)"; }
has_data() {
	on "$1" addax -q mount data /mnt/data
	[ "$(on "$1" cat /mnt/data/greeting)" = hello ]
	on "$1" addax -q unmount data
}
create_volume() {
	on 1 addax -q volume create data --size 64MiB --replicas 3
	on 1 'addax -q mount data /mnt/data && echo hello >/mnt/data/greeting && addax -q unmount data'
}

plain_cluster --control-plane
create_volume
power_off 1 2
follow "1. Continue from the survivor's objects"
eventually is_down 3 node-1
eventually is_down 3 node-2
follow '2. Remove the lost nodes'
follow '3. Recover the volumes'
has_data 3

power_off 3
rm -r "$MACHINES"
plain_cluster --control-plane
create_volume
power_off 1
machines 4
echo ADDAX_DIR=/var/lib/addax >"$MACHINES/$NODE4/environment"
eventually is_down 2 node-1
follow 'Replace a lost node'
on 2 addax -q volume attach data --node node-2 --host-nqn nqn.2026-11.io.addax:host:test >/dev/null
is_rebuilt() { on 2 addax volume ls | grep 'healthy .* 3/3 '; }
eventually is_rebuilt

power_off 2 3 4
rm -r "$MACHINES"
plain_cluster
create_volume
power_off 1
follow 'Start a new control plane'
has_data 2
