# shellcheck shell=bash
# A StatefulSet with one pod for each node, which verifies the records that it has synced, and the checks of its progress.
# shellcheck source=tests/interop/kubelet/common.sh
. "$(dirname "$0")/common.sh"

mapfile -t pods < <(seq -f db-%g 0 $((nodes - 1)))

field() { kubectl get pod "$1" --ignore-not-found -o "jsonpath={.$2}"; }
written() { kubectl logs "$1" --tail 1; }
runs_on() { [ "$(field "$1" spec.nodeName) $(field "$1" 'status.containerStatuses[0].ready')" = "$2 true" ]; }
are_healthy() { [ "$(ours_field status.robustness volumes.addax.io)" = "$(printf 'healthy%.0s\n' "${pods[@]}" | xargs)" ]; }
ours_field() { kubectl -n addax-system get "${@:2}" -o "jsonpath={.items[*].$1}"; }

# The UIDs of the pods whose container was stopped by a power cut, which counts as one restart.
interrupted=

# Ends the script if the container of a pod has restarted for another reason.
has_not_failed() {
	local restarts allowed=0
	[[ -z $interrupted || $interrupted != *" $(field "$1" metadata.uid) "* ]] || allowed=1
	restarts=$(field "$1" 'status.containerStatuses[0].restartCount') || return
	((${restarts:-0} <= allowed)) || fail "$1 saw an I/O error or wrong data: $(kubectl logs "$1" --previous --tail 5 2>&1)"
}

# A kubelet finds logs by the name of the pod, so it can still return those of a deleted pod that had the same name. The
# log therefore counts only if the container of the current pod was already running.
has_written_since() {
	local ready now
	ready=$(field "$1" 'status.containerStatuses[0].ready') || return
	now=$(written "$1" 2>/dev/null || true)
	has_not_failed "$1" && [ "$ready" = true ] && [[ $now =~ ^[0-9]+$ ]] && ((now > $2))
}

# Waits until a pod has acknowledged another record. The pod must never have failed.
is_writing() {
	local count
	eventually has_written_since "$1" 0
	count=$(written "$1")
	eventually has_written_since "$1" "$count"
}

# has_kept POD COUNT: the pod found at least COUNT records when it started.
has_kept() {
	is_writing "$1"
	local found
	found=$(kubectl logs "$1" | sed -n 's/^verified //p')
	echo "$1 has verified $found records, of which at least $2 were acknowledged"
	((found >= $2)) || fail "$1 has lost acknowledged records"
}

# Each pod verifies its records when it starts, and then appends one every $INTERVAL seconds (default 1). It prints the number of
# a record once that is durable, and fails on the first I/O error.
workload() {
	step "a StatefulSet with a pod on each node"
	kubectl create configmap writer --from-file run=/dev/stdin <<-'END'
		trap exit TERM
		touch /data/log && sync /data /data/log
		tr -d '\0' </data/log >/tmp/found
		n=$(wc -l </tmp/found)
		seq "$n" | cmp - /tmp/found
		echo "verified $n"
		while :; do
			echo $((n + 1)) | dd of=/data/log bs=4k seek=$n conv=sync,notrunc,fsync status=none
			echo $((n += 1))
			sleep "$1"
		done
	END
	echo "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {replicas: $nodes, podManagementPolicy: Parallel,
		selector: {matchLabels: {app: db}}, template: {metadata: {labels: {app: db}}, spec: {terminationGracePeriodSeconds: 10,
			topologySpreadConstraints: [{topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: DoNotSchedule,
				nodeTaintsPolicy: Honor, labelSelector: {matchLabels: {app: db}}}],
			volumes: [{name: writer, configMap: {name: writer}}],
			containers: [{name: main, image: 'docker.io/library/busybox:1.37', command: [sh, -e, /writer/run, '${INTERVAL:-1}'],
				volumeMounts: [{name: data, mountPath: /data}, {name: writer, mountPath: /writer}]}]}},
		volumeClaimTemplates: [{metadata: {name: data},
			spec: {storageClassName: addax, accessModes: [ReadWriteOnce], resources: {requests: {storage: 320Mi}}}}]}}" | apply
	local pod
	for pod in "${pods[@]}"; do has_kept "$pod" 0; done
	eventually are_healthy
}

is_untainted() { local taints && taints=$(kubectl get node "$1" -o 'jsonpath={.spec.taints}') && [ -z "$taints" ]; }

finish() {
	step "all pods verify their volumes"
	local pod
	local -A counts
	for pod in "${pods[@]}"; do counts[$pod]=$(written "$pod"); done
	kubectl delete pod "${pods[@]}"
	for pod in "${pods[@]}"; do has_kept "$pod" "${counts[$pod]}"; done
	kubectl delete statefulset/db configmap/writer "${pods[@]/#/pvc/data-}"
	all_is_gone
}
