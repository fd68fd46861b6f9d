# shellcheck shell=bash
# Shared functions for the scripts that run against the cluster of tests/e2e/tests/guest/kubelet.rs.
set -euo pipefail
export ADDAX_KUBECONFIG=$KUBECONFIG

step() { echo "=== $SECONDS s: $*"; }

nodes=${ADDAX_KUBELET_NODES:-1}

# on_node COMMAND [NODE]: runs a shell command on a node, by default on node-1.
on_node() {
	local said node=${2:-node-1}
	said=$(echo "( $1 ) 2>&1; echo \" \$?\"; exit" | socat -t 900 - "TCP:192.0.2.1${node#node-}:23")
	echo -n "${said% *}"
	return "${said##* }"
}

# Runs a command until it succeeds.
eventually() {
	local until=$((SECONDS + 900))
	until "$@"; do
		((SECONDS < until)) || { echo "never: $*" >&2 && return 1; }
		sleep 2
	done
}

root=$PWD
follow() {
	step "$*"
	"$root/tests/follow.sh" "$root/$1" "${@:2}"
}

# Installs the chart with settings for slow nodes, and a replica on each of them.
install() {
	step install
	kubectl wait --for=condition=Ready --timeout=10m nodes --all
	kubectl apply -f deploy/namespace.yaml
	helm install addax ./deploy -n addax-system --wait --timeout 20m --set csi.controllerReplicas=1 \
		--set "settings.default-replica-count=$nodes",settings.node-lease-duration-seconds=600,settings.node-lease-renew-seconds=30 "$@"
	for number in $(seq "$nodes"); do
		for what in create condition=Schedulable; do kubectl -n addax-system wait --for=$what --timeout=10m "nodes.addax.io/node-$number"; done
	done
}

apply() { { echo --- && tr -d '\t'; } | kubectl apply -f -; }
await() { kubectl wait --timeout=15m --for="$1" "${@:2}"; }
inside() { kubectl exec "$1" -- sh -ec "$2"; }
ours() { kubectl -n addax-system get volumes.addax.io,volumeattachments.addax.io,snapshots.addax.io "$@"; }
none() { [ -z "$("$@" -o name)" ]; }

all_is_gone() {
	eventually none kubectl get pvc,pv,volumeattachments.storage.k8s.io,volumesnapshots,volumesnapshotcontents
	eventually none ours
	eventually none kubectl -n addax-system get replicas.addax.io,engines.addax.io,orphans.addax.io
	# shellcheck disable=SC2016  # for the node's shell
	for number in $(seq "$nodes"); do
		on_node '! grep -e /dev/nvme -e /dev/mapper /proc/mounts && [ -z "$(ls /sys/class/nvme)" ]' "node-$number"
	done
}

report() {
	kubectl get pods,pvc,pv,volumeattachments.storage.k8s.io,volumes.addax.io -A
	kubectl get events -A --field-selector type=Warning --sort-by .lastTimestamp | grep -v ClusterDNS | tail -n 30
	kubectl -n addax-system logs -l app.kubernetes.io/part-of=addax --all-containers --prefix --tail 15
}
trap '[ $? = 0 ] || report' EXIT
