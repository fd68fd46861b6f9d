#!/bin/bash
# Runs a StatefulSet under write load on two nodes through an upgrade, a drain, the loss of a node and a power cut, and then
# drains the server of a shared file system. Arguments select the parts to run. The first part is `previous`. The parts `upgrade`,
# `drain`, `loss` and `power_cut` can each be left out, and need `workload` before them and `finish` after them.
# shellcheck source=tests/interop/kubelet/statefulset.sh
. "$(dirname "$0")/statefulset.sh"
((nodes == 2)) || fail "this script needs two nodes; select its test with FILTER=two_kubelets"

previous() { install_previous --set settings.node-down-pod-deletion-policy=statefulset; }

# An upgrade leaves the pods of the initiator running, because their loop devices would fail (docs/reference/requirements.md).
are_upgraded() {
	local images
	images=$(ours_field 'spec.containers[*].image' pods -l 'app.kubernetes.io/name!=addax-initiator') && [[ $images != *:previous* ]]
}

upgrade() {
	step "an upgrade to the build under test, and to a storage network in the other address family"
	local uids
	uids=$(field db-0 metadata.uid)$(field db-1 metadata.uid)
	! upgrades_from_0_2 || prepare_upgrade
	follow_upgrade --set agent.storageNetwork="$storage"
	kubectl -n addax-system events --for daemonset/addax-agent
	# That command does not wait for the CSI plugins.
	eventually are_upgraded
	is_writing db-0
	is_writing db-1
	is "the identity of the pods" "$(field db-0 metadata.uid)$(field db-1 metadata.uid)" "$uids"
	eventually are_healthy
	for number in 1 2; do on_node "grep -F 'traddr=${storage%[0:]/*}' /sys/class/nvme/*/address" node-$number; done
	# The previous build may have left the host keys readable by all pods.
	is "the mode of the host keys" "$(inside db-0 'stat -c %a /sys/class/nvme/*/dhchap*secret | sort -u')" 600
}

# Sets `node` to the node of db-0, and `other` to that of db-1.
locate() {
	node=$(field db-0 spec.nodeName) other=$(field db-1 spec.nodeName)
	[ "$node" != "$other" ] || fail "both pods run on $node"
}

# The scheduler spreads pods by the taints of nodes, which a controller updates after the command has returned.
uncordon() {
	kubectl uncordon "$1"
	eventually is_untainted "$1"
}

drain() {
	locate
	step "$node is drained"
	local count began=$SECONDS
	count=$(written db-0)
	kubectl drain "$node" --ignore-daemonsets --delete-emptydir-data --timeout 15m
	eventually runs_on db-0 "$other"
	echo "db-0 runs on $other $((SECONDS - began)) s after the start of the drain"
	has_kept db-0 "$count"
	is_writing db-1
	eventually on_node '! ls /sys/class/nvme | grep .' "$node"

	step "the pod moves back"
	uncordon "$node"
	count=$(written db-0)
	kubectl delete pod db-0
	eventually runs_on db-0 "$node"
	has_kept db-0 "$count"
	eventually are_healthy
}

# Moves the controllers off a node, unless a drain has done that. Each has one pod, and this cluster does not evict pods
# from a lost node.
move_controllers() {
	local selection=(pods -l 'app.kubernetes.io/name in (addax-csi-controller,addax-cluster-controller)' --field-selector "spec.nodeName=$1")
	if ! none kubectl -n addax-system get "${selection[@]}"; then
		kubectl cordon "$1"
		kubectl -n addax-system delete "${selection[@]}"
		kubectl -n addax-system rollout status --timeout 15m deployment/addax-{csi,cluster}-controller
		uncordon "$1"
	fi
}

# set_lease DURATION RENEWAL: changes the settings, and waits until all running nodes have renewed their leases.
set_lease() {
	addax setting set --no-wait node-lease-renew-seconds "$2"
	addax setting set --no-wait node-lease-duration-seconds "$1"
	for name in node-{1,2}; do
		[ -e "$WORK/$name.off" ] || await "jsonpath={.spec.leaseDurationSeconds}=$1" -n addax-system "lease/$name"
	done
}

loss() {
	locate
	step "$node loses power"
	move_controllers "$node"
	# The time to recover is measured with the default lease. Emulated nodes keep it only while no pods start.
	set_lease 12 4
	eventually are_healthy
	local count began=$SECONDS
	count=$(written db-0)
	power off "$node"
	await condition=Ready=Unknown "node/$node"
	echo "Kubernetes reports the loss after $((SECONDS - began)) s"
	eventually runs_on db-0 "$other"
	echo "db-0 runs on $other $((SECONDS - began)) s after the loss of $node"
	has_kept db-0 "$count"
	is_writing db-1

	step "$node returns"
	set_lease 600 30
	power on "$node"
	await condition=Ready "node/$node"
	eventually is_untainted "$node"
	eventually are_healthy
}

# runs_again POD CONTAINER: the pod runs in another container.
runs_again() {
	local status
	status=$(field "$1" 'status.containerStatuses[0]') &&
		jq -e --arg old "$2" '.ready and .containerID != $old' <<<"${status:-null}" >/dev/null
}

power_cut() {
	step "all nodes lose power"
	local pod began
	local -A counts containers
	for pod in db-{0,1}; do
		is_writing $pod
		containers[$pod]=$(field $pod 'status.containerStatuses[0].containerID')
		interrupted+=" $(field $pod metadata.uid) "
	done
	for pod in db-{0,1}; do counts[$pod]=$(written $pod); done
	power off node-{1,2}
	await condition=Ready=Unknown node/node-{1,2}

	# Each manager first waits for the lease of its predecessor, which lasts ten minutes in this test.
	step "the nodes return, and the pods start without an operator"
	began=$SECONDS
	power on node-{1,2}
	for pod in db-{0,1}; do
		eventually runs_again $pod "${containers[$pod]}"
		echo "$pod runs $((SECONDS - began)) s after the power has returned"
		has_kept $pod "${counts[$pod]}"
	done
	eventually are_healthy
}

share_node() { ours_field status.ownerID sharemanagers; }
is_shared_by() { [ "$(share_node)" = "$1" ]; }

shared() {
	step "pods on both nodes share a file system, and the node of its server is drained"
	sed 's/^  terminationGrace/  nodeName: node-NUMBER\n&/' deploy/examples/shared.yaml |
		sed '0,/NUMBER/s//1/; s/NUMBER/2/' | kubectl apply -f -
	await condition=Ready pod/shared-{a,b}
	inside shared-a 'umask 002; echo 1 >/data/log'
	inside shared-b 'echo 2 >>/data/log'
	local node pod other writer
	node=$(share_node)
	if [ "$node" = node-1 ]; then other=node-2 pod=shared-b; else other=node-1 pod=shared-a; fi
	# shellcheck disable=SC2016  # for the pod's shell
	inside $pod 'exec 3>>/data/log; n=2; until [ -e /tmp/stop ]; do echo $((n += 1)) >&3; sync /data/log; sleep 1; done
		seq $n | cmp - /data/log; echo "verified $n records"' &
	writer=$!
	eventually inside $pod 'grep -qx 3 /data/log'
	kubectl drain "$node" --ignore-daemonsets --delete-emptydir-data --force --timeout 15m
	eventually is_shared_by $other
	inside $pod 'touch /data/moved /tmp/stop'
	wait $writer || fail "$pod saw an I/O error or wrong data while the share moved"
	uncordon "$node"
	kubectl delete --ignore-not-found -f deploy/examples/shared.yaml
	all_is_gone
}

storage=fd00:1::/64
[ "${ADDAX_KUBELET_FAMILY:-}" != ipv6 ] || storage=192.0.2.0/24
[ $# != 0 ] || set -- previous workload upgrade drain loss power_cut finish shared
for part; do $part; done
step passed
