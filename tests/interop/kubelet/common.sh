# shellcheck shell=bash
# Shared functions for the scripts that run against a cluster with kubelets. Its nodes are either native (cluster.sh), or
# guests under QEMU (tests/e2e/tests/guest/kubelet.rs).
set -Eeuo pipefail
export ADDAX_KUBECONFIG=$KUBECONFIG

step() { echo "=== $SECONDS s: $*"; }

# Ends the script, and prints the reason and the calls that led to it.
fail() {
	local depth=0 line function file
	echo "=== $SECONDS s: FAILED: $*" >&2
	while read -r line function file < <(caller $depth); do
		echo "    at $file:$line in $function: $(sed -n "${line}s/^\s*//p" "$file")" >&2
		depth=$((depth + 1))
	done
	exit 1
}
trap 'case $BASH_SUBSHELL in 0) fail "a command ended with status $?" ;; esac' ERR

# is WHAT FOUND EXPECTED
is() { [ "$2" = "$3" ] || fail "$1 is '$2' instead of '$3'"; }

nodes=${NODES:?}
version=$(sed -n 's/^appVersion: //p' deploy/Chart.yaml)
# shellcheck disable=SC2034  # for the scripts
chart=$WORK/release/addax-$version.tgz
[ -z "${ADDAX_RELEASE:-}" ] || PATH=$WORK/release/addax-$version-linux-amd64/bin:$PATH

# on_node COMMAND [NODE]: runs a shell command on a node, by default on node-1.
on_node() {
	local said node=${2:-node-1}
	said=$(echo "( $1 ) 2>&1; echo \" \$?\"; exit" | socat -t 900 - "TCP:192.0.2.1${node#node-}:23")
	echo -n "${said% *}"
	return "${said##* }"
}

is_native() { [ "${NODE_KIND:-}" = native ]; }

# power off|on NODE...: the file $WORK/NODE.off exists while a node is off. A guest follows that file a moment later.
power() {
	local node
	for node in "${@:2}"; do
		if [ "$1" = off ]; then touch "$WORK/$node.off"; else rm "$WORK/$node.off"; fi
		! is_native || "$root/tests/interop/kubelet/cluster.sh" power "$1" "$node"
	done
}

# Runs a command until it succeeds.
eventually() {
	local until=$((SECONDS + 900))
	until "$@"; do
		((SECONDS < until)) || fail "this did not succeed within 900 s: $*"
		sleep 2
	done
}

root=$PWD
follow() {
	step "$*"
	"$root/tests/support/scripts/follow.sh" "$root/$1" "${@:2}"
}

# Installs the chart as the guide does, but with no more replicas than nodes, and with settings for slow nodes on guests. The
# arguments are more options of Helm.
install() {
	local number values=settings.default-replica-count=$((nodes < 3 ? nodes : 3))
	is_native || values+=,csi.controllerReplicas=1,settings.node-lease-duration-seconds=600,settings.node-lease-renew-seconds=30
	for number in $(seq "$nodes"); do
		for what in create condition=Ready; do kubectl wait --for=$what --timeout=10m "node/node-$number"; done
	done
	(
		export HELM_OPTIONS="--timeout 20m --set $values $*"
		# shellcheck disable=SC2086,SC2317,SC2329  # The guide's shell calls this function, which splits the options.
		helm() { command helm "$@" $HELM_OPTIONS; }
		export -f helm
		unset REGISTRY
		cd "$WORK/release"
		follow docs/guide/install.md 'Install the chart'
	)
	for number in $(seq "$nodes"); do
		for what in create condition=Schedulable; do kubectl -n addax-system wait --for=$what --timeout=10m "nodes.addax.io/node-$number"; done
	done
}

# Installs the build from which a script upgrades. While all pods restart on an emulated CPU, the default share is too small for
# the cluster controller to meet its deadlines.
install_previous() { install --set image.tag=previous,clusterController.resources.requests.cpu=300m "$@"; }

apply() { { echo --- && tr -d '\t'; } | kubectl apply -f -; }
await() { kubectl wait --timeout=15m --for="$1" "${@:2}"; }
inside() { kubectl exec "$1" -- sh -ec "$2"; }
ours() { kubectl -n addax-system get volumes.addax.io,volumeattachments.addax.io,snapshots.addax.io "$@"; }
none() { [ -z "$("$@" -o name)" ]; }
# status_has TEXT [LATER_TEXT]: `addax status` fails if it has findings, and wraps long lines.
status_has() { [[ $({ addax status || true; } | tr -s ' \n' ' ') = *"$1"*"${2:-}"* ]]; }

all_is_gone() {
	eventually none kubectl get pvc,pv,volumeattachments.storage.k8s.io,volumesnapshots,volumesnapshotcontents
	eventually none ours
	eventually none kubectl -n addax-system get replicas.addax.io,engines.addax.io
	eventually addax trash rm --all --yes
	eventually none kubectl -n addax-system get orphans.addax.io
	local number
	for number in $(seq "$nodes"); do
		on_node "! grep -e /dev/nvme -e /dev/nbd -e /dev/mapper /proc/mounts && ! ls -d /sys/class/nvme/* /sys/block/nbd*/pid 2>/dev/null | grep ." "node-$number"
		! is_native || on_node "! pgrep -af '^addax-engine initiator --serve'" "node-$number"
	done
}

report() {
	set +e
	trap - ERR
	step "the state of the cluster"
	kubectl get nodes,pods,pvc,pv,volumeattachments.storage.k8s.io -A -o wide
	kubectl -n addax-system get nodes.addax.io,volumes.addax.io,replicas.addax.io,sharemanagers,poddisruptionbudgets,leases
	kubectl -n addax-system get nodes.addax.io,volumes.addax.io -o \
		'jsonpath={range .items[*]}{.metadata.name}{"\n"}{range .status.conditions[*]}  {.type}={.status} {.message}{"\n"}{end}{end}'
	kubectl get events -A --field-selector type=Warning --sort-by .lastTimestamp | grep -v ClusterDNS | tail -n 30
	for pod in $(kubectl get pods -o name); do timeout 60 kubectl logs "$pod" --prefix --tail 5; done
	timeout 300 kubectl -n addax-system logs -l app.kubernetes.io/part-of=addax --all-containers --prefix --ignore-errors --tail 15
}
trap '[ $? = 0 ] || report' EXIT
