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

# [release=DIR] follow_with_helm OPTIONS PAGE HEADING: follows a page in the directory of the release files, and adds options to Helm.
follow_with_helm() (
	export HELM_OPTIONS="--timeout 20m $1"
	# shellcheck disable=SC2086,SC2317,SC2329  # The guide's shell calls this function, which splits the options.
	helm() { command helm "$@" $HELM_OPTIONS; }
	export -f helm
	unset REGISTRY
	cd "${release:-$WORK/release}"
	follow "${@:2}"
)

# Installs the chart as the guide does, but with no more replicas than nodes, and with settings for slow nodes on guests. The
# arguments are more options of Helm.
install() {
	local number values=settings.default-replica-count=$((nodes < 3 ? nodes : 3))
	is_native || values+=,csi.controllerReplicas=1,settings.node-lease-duration-seconds=600,settings.node-lease-renew-seconds=30
	for number in $(seq "$nodes"); do
		for what in create condition=Ready; do kubectl wait --for=$what --timeout=10m "node/node-$number"; done
	done
	follow_with_helm "--set $values $*" docs/start/kubernetes.md '2. Install the chart'
	for number in $(seq "$nodes"); do
		for what in create condition=Schedulable; do kubectl -n addax-system wait --for=$what --timeout=10m "nodes.addax.io/node-$number"; done
	done
}

# Installs the build from which a script upgrades. While all pods restart on an emulated CPU, the default share is too small for
# the cluster controller to meet its deadlines.
install_previous() {
	local release=$WORK/release
	if upgrades_from_0_2; then
		release=$WORK/previous
		helm package "$ADDAX_KUBELET_PREVIOUS/deploy" -d "$release"
		mv "$release"/addax-*.tgz "$release/${chart##*/}"
	fi
	install --set image.tag=previous,clusterController.resources.requests.cpu=300m "$@"
}
# Whether $ADDAX_KUBELET_PREVIOUS is version 0.2, in which case it also contains that version's chart in `deploy`.
upgrades_from_0_2() { [ -n "${ADDAX_KUBELET_PREVIOUS:-}" ] && [ -d "$ADDAX_KUBELET_PREVIOUS/deploy" ]; }

# Gives a cluster of version 0.2 a volume that blocks the upgrade, and follows the advice of `addax pre-upgrade`.
prepare_upgrade() {
	step "pre-upgrade refuses a removed feature, and its advice prepares the cluster"
	local refusal advice
	"$ADDAX_KUBELET_PREVIOUS/addax" volume create removed --size 4MiB --replicas 1 --frontend vhost
	! refusal=$(addax pre-upgrade 2>&1) || fail "addax pre-upgrade has accepted the frontend vhost"
	echo "$refusal"
	advice=$(grep -m1 -oP '(?<=`)addax volume set removed[^`]*' <<<"$refusal")
	PATH=$ADDAX_KUBELET_PREVIOUS:$PATH bash -exc "$advice"
	eventually addax pre-upgrade
}
# Upgrades to the build under test as the guide does. The arguments are more options of Helm.
follow_upgrade() {
	follow_with_helm "--set image.tag= $*" docs/tasks/upgrade.md Kubernetes
	! upgrades_from_0_2 || addax volume rm removed --erase --yes
}

apply() { { echo --- && tr -d '\t'; } | kubectl apply -f -; }
await() { kubectl wait --timeout=15m --for="$1" "${@:2}"; }
inside() { kubectl exec "$1" -- sh -ec "$2"; }
ours() { kubectl -n addax-system get volumes.addax.io,volumeattachments.addax.io,snapshots.addax.io "$@"; }
none() { [ -z "$("$@" -o name)" ]; }
# status_has TEXT [LATER_TEXT]: `addax status` fails if it has findings, and wraps long lines.
status_has() { [[ $({ addax status || true; } | tr -s ' \n' ' ') = *"$1"*"${2:-}"* ]]; }

# [size=SIZE] claim NAME CLASS [EXTRA SPEC FIELDS]
claim() {
	echo "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
		spec: {storageClassName: $2, accessModes: [ReadWriteOnce], resources: {requests: {storage: ${size:-320Mi}}}, ${3:-}}}" | apply
}
# [on=NODE] pod CLAIM [VOLUME USAGE]
pod() {
	echo "{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0, nodeName: '${on:-}',
		volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}],
		containers: [{name: main, image: 'docker.io/library/busybox:1.37', command: [sleep, '1000000'],
		${2:-volumeMounts: [{name: data, mountPath: /data\}]}}]}}" | apply
}
# foreign CLAIM MODE SOURCE: creates a volume of another storage system on node-1, and its PersistentVolumeClaim.
foreign() {
	echo "{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {storageClassName: old, volumeMode: $2, local: {path: $3},
		accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
		nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}]}}}}" | apply
	claim "$1" old "volumeMode: $2"
}
# stateful_set CLASS: starts the pod db-0, which mounts the claim data-db-0 at /data.
stateful_set() {
	echo "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
		template: {metadata: {labels: {app: db}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: main,
			image: 'docker.io/library/busybox:1.37', command: [sleep, '1000000'], volumeMounts: [{name: data, mountPath: /data}]}]}},
		volumeClaimTemplates: [{metadata: {name: data},
			spec: {storageClassName: $1, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]}}" | apply
	kubectl rollout status --timeout=15m statefulset/db
}
node_of() { kubectl get pod "$1" --ignore-not-found -o 'jsonpath={.spec.nodeName}'; }
addax_pods_are_ready() { kubectl -n addax-system wait --timeout 10s --for condition=Ready pods -l app.kubernetes.io/part-of=addax >/dev/null; }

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
