# shellcheck shell=bash
# Shared functions for the scripts that run against the cluster of tests/e2e/tests/guest/kubelet.rs.
set -euo pipefail
export ADDAX_KUBECONFIG=$KUBECONFIG

step() { echo "=== $SECONDS s: $*"; }

# Runs a shell command on the node.
on_node() {
	local said
	said=$(echo "( $1 ) 2>&1; echo \" \$?\"; exit" | socat -t 900 - TCP:192.0.2.2:23)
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

# Installs the chart with settings for a single, slow node.
install() {
	step install
	kubectl wait --for=condition=Ready --timeout=10m node/node-1
	kubectl apply -f deploy/namespace.yaml
	helm install addax ./deploy -n addax-system --wait --timeout 20m --set csi.controllerReplicas=1 \
		--set settings.default-replica-count=1,settings.node-lease-duration-seconds=600,settings.node-lease-renew-seconds=30 "$@"
	for what in create condition=Schedulable; do kubectl -n addax-system wait --for=$what --timeout=10m nodes.addax.io/node-1; done
}

report() {
	kubectl get pods,pvc,pv,volumeattachments.storage.k8s.io,volumes.addax.io -A
	kubectl get events -A --field-selector type=Warning --sort-by .lastTimestamp | grep -v ClusterDNS | tail -n 30
	kubectl -n addax-system logs -l app.kubernetes.io/part-of=addax --all-containers --prefix --tail 15
}
trap '[ $? = 0 ] || report' EXIT
