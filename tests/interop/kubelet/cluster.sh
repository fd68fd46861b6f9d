#!/bin/bash
# Runs a Kubernetes cluster of native nodes, each of which is a set of namespaces on this machine's kernel. Needs root.
#
#   cluster.sh up [HELM_OPTIONS]    Start a cluster, and install the chart.
#   cluster.sh enter [COMMAND]      Run a command, or a shell, in which kubectl, helm and addax use the cluster.
#   cluster.sh node NODE [COMMAND]  Run a command, or a shell, on a node such as node-1.
#   cluster.sh power off|on NODE    Disconnect a node and kill its processes, or start it again.
#   cluster.sh down                 Stop the cluster, and delete its directory with all volumes.
#   cluster.sh test COMMAND         Run a command against a temporary cluster without the chart, and then uninstall Addax.
#
#   NODES          Number of nodes, from 1 to 9. Defaults to 3.
#   CLUSTER_DIR    Directory of the cluster, which `up` creates. Defaults to target/cluster.
#   ADDAX_BIN_DIR  Directory of the Addax binaries. Defaults to target/debug.
#   ADDAX_CACHE    Directory of downloads and third-party builds. Defaults to target/guest-cache.

# The control plane and the bridge to the nodes have their own network namespace, without a route to the outside. Services
# inside it therefore need no authentication. The cluster changes no sysctl, mount or network interface of the machine. It
# creates a cgroup without controllers, and loop devices, which `down` removes.
set -Eeuo pipefail
self=$(realpath "$0")
repository=${self%/tests/interop/kubelet/*}
target=${CARGO_TARGET_DIR:-$repository/target}
PATH=$PATH:/usr/sbin:/sbin

fail() { echo "error: $*" >&2 && exit 1; }
progress() { echo "=== $SECONDS s: $*"; }
retry() {
	local deadline=$((SECONDS + 600))
	until "$@" &>/dev/null; do
		((SECONDS < deadline)) || fail "this did not succeed within 600 s: $*; the logs are in $WORK/log"
		sleep 0.3
	done
}

# Selects the cluster in a directory. Its parts, `control` and the nodes, each have a cgroup.
select_cluster() {
	WORK=$(realpath -m "$1")
	export WORK CLUSTER_DIR=$WORK
	cgroups=$(findmnt -n -f -t cgroup2 -o TARGET) || fail "native nodes need cgroup v2, which is not mounted"
	cgroups+=/addax-cluster-$(cksum <<<"$WORK" | cut -d' ' -f1)
}
load() {
	[ -f "$WORK/environment" ] || fail "there is no cluster in $WORK; start one with \`make cluster-up\`"
	# shellcheck disable=SC1091  # written by `create`
	. "$WORK/environment"
}

is_running() { grep -qsx 'populated 1' "$cgroups/$1/cgroup.events"; }
has_stopped() { ! is_running "$1"; }
# Prints the PID of the init process of a part. The recorded number is valid only while it is in the part's cgroup.
init_of() { grep -sxFf "$WORK/$1.pid" "$cgroups/$1/cgroup.procs"; }

# start PART UNSHARE_OPTIONS COMMAND: runs a command as the init process of new namespaces.
start() {
	mkdir -p "$cgroups/$1"
	(
		echo "$BASHPID" >"$cgroups/$1/cgroup.procs"
		exec setsid env -i PATH="$PATH" WORK="$WORK" CACHE="$CACHE" SIDECARS="$SIDECARS" unshare --net --mount --pid --fork "${@:2}"
	) </dev/null &>>"$WORK/log/$1.log" &
	disown
	retry record_init "$1" $!
}
record_init() { pgrep -P "$2" >"$WORK/$1.pid"; }

stop() {
	local pid mounts
	[ -d "$cgroups/$1" ] || return 0
	# The last process of a mount namespace unmounts its file systems. If that were a FUSE server, it would wait for itself.
	! pid=$(init_of "$1") || exec {mounts}<"/proc/$pid/ns/mnt"
	echo 1 >"$cgroups/$1/cgroup.kill"
	retry has_stopped "$1"
	[ -z "${mounts:-}" ] || exec {mounts}<&-
	find "$cgroups/$1" -depth -type d -delete
}

enter() {
	local pid
	pid=$(init_of control) || fail "the cluster in $WORK is not running; remove it with \`make cluster-down\`"
	KUBECONFIG=$WORK/kubeconfig ADDAX_KUBECONFIG=$WORK/kubeconfig KUBECACHEDIR=$WORK/kubectl PATH=$PROGRAMS:$PATH no_proxy='*' NO_PROXY='*' \
		nsenter --target "$pid" --net "$@"
}

node() {
	local pid
	pid=$(init_of "$1") || fail "node $1 is not running"
	# shellcheck disable=SC2016  # for the node's shell
	nsenter --target "$pid" --mount --uts --ipc --net --pid --cgroup --root --wd /usr/bin/env -i HOME=/root TERM="${TERM:-dumb}" \
		/bin/bash -c '. /root/.bashrc && "${@:-bash}"' - "${@:2}"
}

power_on() {
	local number=${1#node-}
	[ -d "$WORK/$1" ] || fail "the cluster has no node $1"
	! is_running "$1" || return 0
	start "$1" --uts --ipc --cgroup "$repository/tests/interop/kubelet/native/init" "$number"
	enter ip link add "$1" up master br0 type veth peer eth1 address "02:00:00:00:00:1$number" netns "$(init_of "$1")"
}

power_off() {
	[ -d "$WORK/$1" ] || fail "the cluster has no node $1"
	# Remove the link first, so that peers do not see the node's connections close.
	! init_of control >/dev/null || enter ip link delete "$1" 2>/dev/null || true
	stop "$1"
	"$repository/tests/interop/kubelet/native/losetup" --release "$WORK/$1"
}

# Builds the images and the nodes' directories, and starts the cluster.
create() {
	export NODES=${NODES:-3} NODE_KIND=native
	[[ $NODES = [1-9] ]] || fail "NODES is '$NODES'; use a number from 1 to 9"
	PROGRAMS=$(realpath -m "${ADDAX_BIN_DIR:-$target/debug}")
	[ -x "$PROGRAMS/addax" ] || fail "$PROGRAMS/addax does not exist; run \`make programs\`, or set ADDAX_BIN_DIR"
	CACHE=$(realpath -m "${ADDAX_CACHE:-$repository/target/guest-cache}")
	export PROGRAMS CACHE SIDECARS=$CACHE/sidecars-native
	[ ! -e "$WORK" ] || fail "$WORK already exists; remove its cluster with \`make cluster-down\`, or set CLUSTER_DIR"
	mkdir -p "$WORK/log"
	chmod 700 "$WORK"
	printf 'export %s=%q\n' NODES "$NODES" NODE_KIND native PROGRAMS "$PROGRAMS" CACHE "$CACHE" SIDECARS "$SIDECARS" >"$WORK/environment"
	cd "$repository"

	progress "building the sidecars and the images"
	# Optimization takes most of the time of the first build, and these programs are nearly idle.
	tests/interop/kubelet/images.sh "$WORK/root" -gcflags 'all=-N -l -dwarf=false'
	ssh-keygen -q -t ed25519 -N '' -f "$WORK/ssh-key"

	progress "starting the control plane and $NODES nodes"
	start control --mount-proc tests/interop/kubelet/native/control-plane "$NODES"
	retry test -e "$WORK/kubeconfig"
	local number database
	for number in $(seq "$NODES"); do
		# The nodes share the files of the images, but not containerd's databases.
		cp -al "$WORK/root" "$WORK/node-$number"
		for database in "$WORK"/root/var/lib/containerd/*/*.db; do
			cp --remove-destination "$database" "$WORK/node-$number/${database#"$WORK"/root/}"
		done
		power_on "node-$number"
	done
	retry enter kubectl get serviceaccount default
}

up() {
	local command=$0
	[ "$WORK" = "$(realpath -m "$repository/target/cluster")" ] || command="CLUSTER_DIR=$WORK $command"
	create
	progress "installing the chart"
	# shellcheck disable=SC2016  # for the inner shell
	enter bash -c '. tests/interop/kubelet/common.sh && install "$@"' - "$@"
	progress "the cluster is ready"
	cat <<-END
		Open a shell in which kubectl, helm and addax use the cluster, or run one command:
		    $command enter
		    $command enter kubectl apply -f deploy/examples/first.yaml
		Stop the cluster and delete its volumes:
		    $command down
	END
}

down() {
	local path
	for path in "$WORK"/node-?; do [ ! -d "$path" ] || power_off "${path##*/}"; done
	stop control
	[ ! -d "$cgroups" ] || rmdir "$cgroups"
	rm -rf --one-file-system "$WORK"
}

run_test() {
	[[ $* != *storage-e2e* ]] || export STORAGE_SUITE=1
	trap 'finish_test $?' EXIT
	trap 'exit 1' INT TERM
	create
	enter bash -ec "$*"
	# Check before the uninstallation, during which pods outlive their permissions.
	local denied
	denied=$(sed -n '/"forbid"/p' "$WORK"/log/audit*.log | jq -r '"\(.user.username) \(.verb) \(.requestURI)"' | sort -u)
	[ -z "$denied" ] || fail "the API server denied requests of Addax:"$'\n'"$denied"
	enter tests/interop/kubelet/flow.sh removal
}
finish_test() {
	[ "$1" = 0 ] || tail -n 20 "$WORK"/log/{control,node-?}.log "$WORK"/node-?/var/log/*.log || true
	down
	rmdir "${WORK%/*}"
}

case ${1:-} in
up | enter | node | power | down | test) [ "$EUID" = 0 ] || fail "native nodes need root" ;;
*) sed -n '2,/^$/s/^# \?//p' "$self" >&2 && exit 2 ;;
esac
select_cluster "${CLUSTER_DIR:-$target/cluster}"
case $1 in
up) up "${@:2}" ;;
test)
	select_cluster "$(mktemp -d)/cluster"
	run_test "${@:2}"
	;;
enter) load && shift && enter "${@:-${SHELL:-bash}}" ;;
node) load && node "${2:?name a node}" "${@:3}" ;;
power) load && "power_${2:?use off or on}" "${3:?name a node}" ;;
down) if [ -e "$WORK" ]; then load && down; fi ;;
esac
