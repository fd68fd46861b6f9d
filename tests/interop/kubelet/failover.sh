#!/bin/bash
# Usage: failover.sh SETTING=VALUE
# Unless the chart is installed, installs it with a setting that deletes the pods of a lost node. Then kills a native node $KILLS
# times (default 10) under a StatefulSet. The script fails if a pod sees an I/O error, or if an acknowledged record is missing.
# It prints the recovery times, but does not check them.
# shellcheck source=tests/interop/kubelet/statefulset.sh
. "$(dirname "$0")/statefulset.sh"
if ! is_native || ((nodes < 3)); then fail "this script needs three native nodes"; fi

is_replaced() { local uid && uid=$(field "$1" metadata.uid) && [[ -n $uid && $uid != "$2" ]]; }
since_kill() { echo $(($(date -d "$1" +%s) - killed_at)); }

kill_node() {
	local node=$1 pod victims leader count replaced verified
	local -A uids
	victims=$(kubectl get pods -l app=db --field-selector "spec.nodeName=$node" -o 'jsonpath={.items[*].metadata.name}')
	for pod in $victims; do uids[$pod]=$(field "$pod" metadata.uid); done
	leader=$(kubectl -n addax-system get lease external-attacher-leader-csi-addax-io -o 'jsonpath={.spec.holderIdentity}')
	leader=$(kubectl -n addax-system get pod "$leader" --ignore-not-found -o 'jsonpath={.spec.nodeName}')
	killed_at=$EPOCHSECONDS
	power off "$node"
	for pod in $victims; do
		# The log on the node has the last record that was acknowledged before the kill.
		count=$(awk '$NF ~ /^[0-9]+$/ { last = $NF } END { print last }' "$WORK/$node/var/log/pods/default_${pod}_${uids[$pod]}/main/0.log")
		eventually is_replaced "$pod" "${uids[$pod]}"
		has_kept "$pod" "${count:?}"
		replaced=$(since_kill "$(field "$pod" metadata.creationTimestamp)")
		verified=$(since_kill "$(kubectl logs "$pod" --timestamps | awk '$2 == "verified" { print $1 }')")
		echo "$node: $pod was replaced after $replaced s, and ran after $verified s; the attacher's leader was on $leader" |
			tee -a "$WORK/failover-times"
	done
	for pod in "${pods[@]}"; do is_writing "$pod"; done
}

restore_node() {
	power on "$1"
	await condition=Ready "node/$1"
	eventually is_untainted "$1"
	eventually are_healthy
	eventually addax_pods_are_ready
}

helm status addax -n addax-system >/dev/null 2>&1 || install --set "settings.${1:?name a setting}"
INTERVAL=0.5 workload
for round in $(seq "${KILLS:-10}"); do
	victim=$(field "${pods[round % nodes]}" spec.nodeName)
	step "kill $round: $victim"
	kill_node "$victim"
	restore_node "$victim"
done
finish
cat "$WORK/failover-times"
step passed
