#!/bin/bash
# Tests the volume lifecycle with real sidecars and a real kubelet: first as the guides describe it, then with the
# driver killed in each step. Arguments select the parts to run.
# shellcheck source=tests/interop/kubelet/common.sh
. "$(dirname "$0")/common.sh"

versions() { ours -o 'jsonpath={.items[*].metadata.resourceVersion}'; }
differs() { [ "$(versions)" != "$1" ]; }
is_quiet() { before=$(versions) && sleep 3 && ! differs "$before"; }

# Prints the PID of an addax subcommand on the node.
process() { on_node "ps -o pid,args | awk '\$2 == \"/usr/bin/addax\" && /addax $1 / { print \$1 }'"; }

# While the manager is stopped, no call can complete and only the driver writes. Kill the driver after it has written.
interrupted() {
	step "the controller is killed in: $*"
	eventually is_quiet
	on_node "kill -STOP $(process manager)"
	before=$(versions)
	"$@"
	eventually differs "$before"
	on_node "kill -KILL $(process csi.controller) && kill -CONT $(process manager)"
}

# Kills the node plugin as soon as a command on the node succeeds. `was_killed` waits for the kill.
kill_when() {
	on_node "until $1; do usleep 100000; done; kill -KILL $(process csi.node)" &
	killer=$!
}
was_killed() { wait "$killer"; }

# Installs the previous build and upgrades it while a pod writes. This part takes the place of `install`.
upgrade() {
	install_previous
	start_writer
	local old
	old=$(agent metadata.uid)

	step "an upgrade to an image that cannot be pulled"
	helm upgrade addax "$chart" -n addax-system --reuse-values --set image.tag=incomplete
	eventually rollout_reports 'cannot run the new image'
	is_writing
	[ "$(agent metadata.uid)" = "$old" ]

	step "an upgrade to the build under test"
	helm upgrade addax "$chart" -n addax-system --reuse-values --set image.tag=
	addax post-upgrade --timeout 900
	[ "$(agent metadata.uid)" != "$old" ]
	[ "$(agent 'spec.containers[0].image')" = "localhost/addax-node:$version" ]
	is_writing

	step "an upgrade whose agent pod cannot start, and its rollback"
	helm upgrade addax "$chart" -n addax-system --reuse-values --set agent.resources.requests.cpu=1000
	eventually rollout_reports Unschedulable
	helm rollback addax -n addax-system
	addax post-upgrade --timeout 900
	is_writing
	none kubectl -n addax-system get pods -l app.kubernetes.io/name=addax-pull
	kubectl -n addax-system events --for daemonset/addax-agent

	# A new pod mounts the volume again, so it reads from the replica and not from the page cache.
	local count
	count=$(written)
	kubectl delete pod writer
	eventually none kubectl get volumeattachments.storage.k8s.io
	pod writer
	await condition=Ready pod/writer
	verify_and_delete_writer "$count"
}

# Upgrades from version 0.2, whose CSI plugin selects NBD on a native node. This part takes the place of `install`.
upgrade_from_nbd() {
	local old count upgrade
	upgrades_from_0_2 || fail "set ADDAX_KUBELET_PREVIOUS to a directory with addax, addax-engine and deploy of version 0.2"
	install_previous
	start_writer
	has_nbd_device
	old=$(agent metadata.uid)
	prepare_upgrade

	step "the rollout waits for the pod on NBD, and names it"
	follow_upgrade &
	upgrade=$!
	eventually rollout_reports '(pod default/writer)'
	kubectl -n addax-system rollout status --timeout 15m daemonset/addax-csi-node
	is_writing
	is "the agent pod" "$(agent metadata.uid)" "$old"

	step "the new plugin unstages the NBD device, and the restarted pod uses the userspace initiator"
	count=$(written)
	kubectl delete pod writer
	# Kubernetes may not have detached the volume yet, in which case the plugin must end the NBD attachment.
	eventually has_no_nbd_device
	pod writer
	await condition=Ready pod/writer
	has_no_nbd_device
	on_node "pgrep -af '^addax-engine initiator --serve'"
	wait "$upgrade"
	[ "$(agent metadata.uid)" != "$old" ]
	verify_and_delete_writer "$count"
}
has_nbd_device() { on_node 'ls /sys/block/nbd*/pid' >/dev/null; }
has_no_nbd_device() { ! has_nbd_device; }

start_writer() {
	claim writer addax
	# The pod fails on the first I/O error. It numbers its records, so that a lost one is detected.
	echo "{apiVersion: v1, kind: Pod, metadata: {name: writer}, spec: {terminationGracePeriodSeconds: 0, restartPolicy: Never,
		volumes: [{name: data, persistentVolumeClaim: {claimName: writer}}],
		containers: [{name: main, image: 'docker.io/library/busybox:1.37', volumeMounts: [{name: data, mountPath: /data}],
		command: [sh, -ec, 'for n in \`seq 100000\`; do echo \$n | dd of=/data/log bs=16 seek=\$n conv=sync,notrunc,fsync status=none;
			echo \$n; sleep 1; done']}]}}" | apply
	await condition=Ready pod/writer
}
# verify_and_delete_writer RECORDS
verify_and_delete_writer() {
	diff <(seq "$1") <(inside writer 'cat /data/log' | tr -d '\0' | sed -n "1,${1}p")
	inside writer 'touch /data/end && sync /data/end'
	kubectl delete pod,pvc writer
	all_is_gone
}
agent() { kubectl -n addax-system get pods -l app.kubernetes.io/name=addax-agent -o "jsonpath={.items[*].$1}"; }
rollout_reports() { [[ $(kubectl -n addax-system get events --field-selector reason=RolloutBlocked) = *"$1"* ]]; }
written() { kubectl logs writer --tail 1; }
has_written_since() { [ "$(written)" != "$1" ]; }
is_writing() {
	[ "$(kubectl get pod writer -o 'jsonpath={.status.phase}')" = Running ]
	eventually has_written_since "$(written)"
}

dns() {
	step "a pod resolves the name of a Service"
	local address
	address=$(kubectl get service kubernetes -o 'jsonpath={.spec.clusterIP}')
	claim resolver addax
	pod resolver
	await condition=Ready pod/resolver
	is "the address of the Service" "$(inside resolver 'nslookup -type=a kubernetes.default.svc.cluster.local' | awk '/^Address: / { print $2 }')" "$address"
	kubectl delete pod,pvc resolver
	all_is_gone
}

guides() { tests/guides/run.sh start/kubernetes tasks/snapshot-a-pvc tasks/expand-a-pvc; }

care() {
	kubectl apply -f deploy/examples/first.yaml
	await condition=Ready pod/first
	for section in '2. Read the recent warnings' '3. Inspect the volume' '4. Read the logs' '5. Collect a support bundle'; do
		(cd "$WORK" && VOLUME=default/first PVC=first POD=first follow docs/tasks/troubleshoot.md "$section")
	done
	(cd "$WORK/release" && follow docs/tasks/upgrade.md Kubernetes)
	before=$(authorities)
	follow docs/reference/installation.md Certificates
	eventually trusts_none_of "$before"
	inside first 'echo hello >/data/greeting && sync'
	kubectl apply -f deploy/examples/clone.yaml
	await condition=Ready pod/clone
	inside clone 'grep hello /data/greeting'
	kubectl delete -f deploy/examples/clone.yaml -f deploy/examples/first.yaml
	all_is_gone
}
# The CA bundles of the manager and the agent: for each certificate, the line that contains its serial number.
authorities() { on_node 'grep -h -A1 BEGIN /var/lib/kubelet/pods/*/volumes/*/tls/ca.crt /var/lib/addax/tls/ca.crt' | grep -v '^--'; }
trusts_none_of() { now=$(authorities) && [ -n "$now" ] && ! grep -qF "$1" <<<"$now"; }

# Needs the userspace initiator.
unusable() {
	step "a failed mount and a removed volume are reported"
	claim victim addax
	pod victim
	await condition=Ready pod/victim
	kubectl -n addax-system delete pod -l app.kubernetes.io/name=addax-initiator --grace-period 1
	eventually status_has 'failing the I/O of workloads: default/victim'
	kubectl delete pod victim
	pod victim
	await condition=Ready pod/victim
	inside victim 'echo 1 >/data/file && sync /data/file'
	eventually status_has 'The cluster is healthy'

	kubectl delete pod victim
	eventually addax volume rm default/victim --yes
	eventually status_has 'their volumes do not exist: default/victim'
	addax trash restore "$(kubectl get pvc victim -o 'jsonpath={.spec.volumeName}')"
	eventually status_has 'The cluster is healthy'
	pod victim
	await condition=Ready pod/victim
	is "the file" "$(inside victim 'cat /data/file')" 1
	kubectl delete pod/victim pvc/victim
	all_is_gone
}

classes() {
	step "a block device, xfs, encryption, and limits that change"
	local section
	for section in '1. Create a passphrase' '2. Create a StorageClass' '3. Create a PVC and a pod' '4. Check the encryption'; do
		follow docs/tasks/encrypt-a-pvc.md "$section"
	done
	inside private 'grep "^/dev/mapper/.* /data ext4 " /proc/mounts'
	follow docs/tasks/encrypt-a-pvc.md Undo
	kubectl apply -f deploy/examples/storage-classes.yaml -f deploy/examples/attributes-class.yaml
	claim raw addax 'volumeMode: Block'
	pod raw 'volumeDevices: [{name: data, devicePath: /dev/data}]'
	claim xfs addax-single
	pod xfs
	await condition=Ready pod/raw pod/xfs
	inside raw 'echo raw | dd of=/dev/data bs=4k conv=sync,fsync; dd if=/dev/data bs=4k count=1 iflag=direct | grep -q raw'
	inside xfs 'grep " /data xfs " /proc/mounts'
	kubectl patch pvc xfs -p '{"spec": {"volumeAttributesClassName": "addax-limited"}}'
	await 'jsonpath={.status.currentVolumeAttributesClassName}=addax-limited' pvc/xfs
	[ "$(kubectl -n addax-system get volumes.addax.io -o 'jsonpath={..spec.qos.iops}')" = 2000 ]
	kubectl delete pod,pvc raw xfs
	all_is_gone
}

capacity() {
	step "published capacity, and claims that fit on no disk"
	echo "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: delayed}, provisioner: csi.addax.io,
		volumeBindingMode: WaitForFirstConsumer}" | apply
	local class
	for class in addax delayed; do
		eventually has_capacity $class
		size=1Ti claim "huge-$class" $class
		pod "huge-$class"
	done
	kubectl -n addax-system get csistoragecapacities -o custom-columns=CLASS:.storageClassName,TOTAL:.capacity,MAXIMUM:.maximumVolumeSize
	[ "$(kubectl -n addax-system get csistoragecapacities -o 'jsonpath={.items[0].metadata.ownerReferences[*].name}')" = addax-csi-controller ]
	# With immediate binding the driver rejects the claim. Otherwise the scheduler rejects the pod, and never selects a node.
	eventually has_event PersistentVolumeClaim huge-addax 'no eligible disk for a replica of'
	eventually has_event Pod huge-delayed 'did not have enough free storage'
	none ours

	step "a claim that fits"
	claim fits delayed
	pod fits
	await condition=Ready pod/fits
	inside fits 'echo hello >/data/greeting && sync'
	[ "$(kubectl get pvc,pod huge-addax huge-delayed -o 'jsonpath={.items[*].status.phase}')" = "Pending Pending Pending Pending" ]
	kubectl delete pod,pvc fits huge-addax huge-delayed
	all_is_gone
	kubectl delete storageclass delayed
}
# Whether every node has published a maximum volume size above zero for a StorageClass.
has_capacity() {
	[ "$(kubectl -n addax-system get csistoragecapacities -o custom-columns=CLASS:.storageClassName,MAXIMUM:.maximumVolumeSize |
		grep -c "^$1  *[1-9]")" = "$nodes" ]
}
# has_event KIND NAME WORDS: prints the events of an object that contain the words.
has_event() { kubectl get events --field-selector "involvedObject.kind=$1,involvedObject.name=$2" | grep -F "$3"; }

shared() {
	step "two pods share a ReadWriteMany file system"
	local section service address
	for section in '1. Create the PVC' '2. Start two pods' '3. Write from both pods' '4. Find the server'; do
		follow docs/tasks/share-a-pvc.md "$section"
	done
	address=$(kubectl get node node-1 -o 'jsonpath={.status.addresses[?(@.type=="InternalIP")].address}')
	service=share-$(kubectl get pvc shared -o 'jsonpath={.spec.volumeName}')
	await "jsonpath={.endpoints[0].addresses[0]}=$address" -n addax-system "endpointslice/$service"
	inside shared-a 'grep " /data nfs4 " /proc/mounts'
	inside shared-b 'stat -c %u:%g /data/log | grep -x 1001:2000'

	step "the NFS server is killed"
	on_node 'killall -KILL ganesha.nfsd'
	[ "$(timeout 900 kubectl exec shared-a -- sh -ec 'echo c >>/data/log; xargs </data/log')" = "a b c" ]

	step "expansion and a clone of the shared file system"
	kubectl patch pvc shared -p '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}'
	await 'jsonpath={.status.capacity.storage}=2Gi' pvc/shared
	(($(inside shared-b 'df -m /data' | awk 'END { print $(NF - 4) }') > 1800))
	sed 's/first/shared/; s/storage: [0-9]*Gi/storage: 2Gi/' deploy/examples/clone.yaml | kubectl apply -f -
	await condition=Ready pod/clone
	[ "$(inside clone 'xargs </data/log')" = "a b c" ]

	kubectl delete -f deploy/examples/clone.yaml
	follow docs/tasks/share-a-pvc.md Undo
	all_is_gone
	eventually none kubectl -n addax-system get sharemanagers
	eventually none kubectl -n addax-system get --ignore-not-found "service/$service" "endpointslice/$service"
	on_node '! grep " nfs4 " /proc/mounts && ! pidof ganesha.nfsd'
}

shared_encrypted() {
	step "an encrypted, shared XFS file system, its snapshot, and a restart of the node plugin"
	kubectl create secret generic shared --from-literal passphrase=correct-horse
	echo "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: shared}, provisioner: csi.addax.io,
		parameters: {encrypted: 'true', csi.storage.k8s.io/fstype: xfs,
		csi.storage.k8s.io/node-stage-secret-name: shared, csi.storage.k8s.io/node-stage-secret-namespace: default}}" | apply
	sed 's/Name: addax/Name: shared/; s/1Gi/320Mi/' deploy/examples/shared.yaml | kubectl apply -f -
	await condition=Ready pod/shared-{a,b}
	on_node 'grep -h "^/dev/mapper/.* xfs " /proc/$(pidof ganesha.nfsd)/mounts'
	inside shared-a 'umask 002; echo a >/data/log'
	sed s/first/shared/ deploy/examples/snapshot.yaml | kubectl apply -f -
	await 'jsonpath={.status.readyToUse}=true' volumesnapshot/monday
	on_node "kill -KILL $(process csi.node)"
	[ "$(timeout 600 kubectl exec shared-b -- sh -ec 'echo b >>/data/log; xargs </data/log')" = "a b" ]
	claim restored shared 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}'
	pod restored
	await condition=Ready pod/restored
	[ "$(inside restored 'cat /data/log')" = a ]
	kubectl delete pod/{restored,shared-a,shared-b} pvc/{restored,shared} volumesnapshot/monday
	all_is_gone
	kubectl delete secret,storageclass shared
}

# Upgrades the chart to add the required certificate. The client runs outside the cluster, so it uses a forwarded port.
metadata() {
	step "changed blocks, as a backup asks for them"
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=metadata -addext subjectAltName=IP:127.0.0.1 \
		-keyout "$WORK/tls.key" -out "$WORK/tls.crt"
	kubectl -n addax-system create secret tls metadata --key "$WORK/tls.key" --cert "$WORK/tls.crt"
	kubectl apply -f "$SIDECARS"/cbt.*.yaml
	helm upgrade addax "$chart" -n addax-system --wait --timeout 10m --reuse-values \
		--set csi.snapshotMetadata.tlsSecret=metadata --set-file csi.snapshotMetadata.caCert="$WORK/tls.crt"
	kubectl patch snapshotmetadataservice csi.addax.io --type merge -p '{"spec": {"address": "127.0.0.1:6443"}}'
	kubectl create clusterrolebinding backup --clusterrole view-snapshots --serviceaccount default:default
	kubectl create clusterrole view-snapshots --verb get --resource volumesnapshots
	claim first addax 'volumeMode: Block'
	pod first 'volumeDevices: [{name: data, devicePath: /dev/data}]'
	await condition=Ready pod/first
	for day in monday:3 tuesday:70; do
		inside first "dd if=/dev/urandom of=/dev/data bs=1M seek=${day#*:} count=2 conv=fsync"
		sed "s/monday/${day%:*}/" deploy/examples/snapshot.yaml | kubectl apply -f -
		await 'jsonpath={.status.readyToUse}=true' "volumesnapshot/${day%:*}"
	done
	kubectl -n addax-system port-forward service/addax-snapshot-metadata 6443 &
	eventually blocks -s monday
	[ "$(blocks -s tuesday)" = "3 2 70 2 " ]
	[ "$(blocks -s tuesday -p monday)" = "70 2 " ]
	kill $!
	# Helm 4 refuses to upgrade an object whose field was patched by another client, but recreates a missing object.
	kubectl delete snapshotmetadataservice csi.addax.io
	kubectl delete pod/first pvc/first volumesnapshot/{monday,tuesday}
	all_is_gone
}
# Offsets and sizes, in MiB.
blocks() {
	"$SIDECARS/snapshot-metadata-lister" -kubeconfig "$KUBECONFIG" -n default -service-account default \
		-service-account-namespace default "$@" | awk 'NR > 2 { printf "%d %d ", $(NF - 1) / 2^20, $NF / 2^20 }'
}

web_ui() {
	step "the web UI in a pod, with the token of a viewer"
	helm upgrade addax "$chart" -n addax-system --wait --timeout 10m --reuse-values --set ui.enabled=true
	kubectl create serviceaccount alice
	kubectl -n addax-system create rolebinding alice --role addax-viewer --serviceaccount default:alice
	local nodes_path=apis/addax.io/v1alpha1/namespaces/addax-system/nodes login forwarder='' page script
	login="Authorization: Bearer $(kubectl create token alice)"
	eventually is_ui_forwarded
	page=$(curl -sSf --noproxy '*' http://127.0.0.1:7480/)
	[[ $page = *'<title>Addax</title>'* && $page =~ src=\"[./]*([^\"]+\.js)\" ]] || fail "this is not the index page of the UI: $page"
	script=$(curl -sSf --noproxy '*' -o /dev/null -w '%{content_type}' "http://127.0.0.1:7480/${BASH_REMATCH[1]}")
	[[ $script = *javascript* ]] || fail "the script of the UI has the type $script"
	responds 401 $nodes_path
	responds 200 $nodes_path -H "$login"
	responds 200 ui/status -H "$login"
	responds 403 $nodes_path/node-1 -H "$login" -X DELETE
	kill "$forwarder"
	helm upgrade addax "$chart" -n addax-system --wait --timeout 10m --reuse-values --set ui.enabled=false
}
# The pod has no readiness probe, and the forwarder exits if the server is not listening yet.
is_ui_forwarded() {
	if ! kill -0 "$forwarder" 2>/dev/null; then
		kubectl -n addax-system port-forward deployment/addax-ui 7480 &
		forwarder=$!
	fi
	responds 200 ''
}
# responds CODE PATH [CURL OPTIONS]
responds() { [ "$(curl -s --noproxy '*' -o /dev/null -w '%{http_code}' "http://127.0.0.1:7480/$2" "${@:3}")" = "$1" ]; }

deaths() {
	interrupted claim first addax
	await 'jsonpath={.status.phase}=Bound' pvc/first
	interrupted pod first
	kill_when '[ -e /sys/class/nvme/nvme0 ]'
	was_killed
	await condition=Ready pod/first
	# Do not sync: the file system freeze must flush this data into the snapshot.
	sum=$(inside first 'dd if=/dev/urandom of=/data/noise bs=1M count=4 2>/dev/null; md5sum /data/noise')
	interrupted kubectl apply -f deploy/examples/snapshot.yaml
	await 'jsonpath={.status.readyToUse}=true' volumesnapshot/monday
	interrupted claim restored addax 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}'
	await 'jsonpath={.status.phase}=Bound' pvc/restored
	interrupted claim clone addax 'dataSource: {kind: PersistentVolumeClaim, name: first}'
	pod restored
	pod clone
	await condition=Ready pod/restored pod/clone

	interrupted kubectl patch pvc first -p '{"spec": {"resources": {"requests": {"storage": "1Gi"}}}}'
	kill_when 'pidof resize2fs'
	was_killed
	await 'jsonpath={.status.capacity.storage}=1Gi' pvc/first
	(($(inside first 'df -m /data' | awk 'END { print $(NF - 4) }') > 900))
	for name in first restored clone; do [ "$(inside $name 'md5sum /data/noise')" = "$sum" ]; done

	kubectl delete pod,pvc restored clone
	eventually one_is_left
	kill_when '! grep -q "/pods/.*kubernetes.io~csi" /proc/mounts'
	interrupted kubectl delete pod first
	was_killed
	eventually none kubectl get volumeattachments.storage.k8s.io
	interrupted kubectl delete --wait=false volumesnapshot monday
	eventually none kubectl get volumesnapshotcontents
	interrupted kubectl delete pvc first
	all_is_gone
}
one_is_left() { [ "$(kubectl get pv -o name | wc -l)" = 1 ]; }

trash() {
	step "a claim is deleted, and its volume is restored from the trash"
	claim mistake addax
	pod mistake
	await condition=Ready pod/mistake
	inside mistake 'echo hello >/data/greeting && sync'
	local volume
	volume=$(kubectl get pvc mistake -o 'jsonpath={.spec.volumeName}')
	kubectl delete pod,pvc mistake
	eventually none kubectl get pv
	eventually none ours
	addax trash restore "$volume" --timeout 900 | kubectl apply -f -
	pod mistake
	await condition=Ready pod/mistake
	inside mistake 'grep hello /data/greeting'
	kubectl delete pod,pvc mistake
	all_is_gone
}

benchmark() {
	step "fio in a Job"
	IMAGE=localhost/fio:test SIZE_MIB=16 RUNTIME=1 RAMP=0 TIMEOUT=900 OUT=$WORK/benchmark perf/fio/kubernetes.sh latency ||
		{ cat "$WORK"/benchmark/{objects.txt,pod.log}; false; }
	[ "$(grep -c 4k-qd1 "$WORK/benchmark/summary.txt")" = 3 ]
	all_is_gone
}

removal() {
	follow docs/tasks/uninstall.md
	for number in $(seq "$nodes"); do eventually on_node '! pidof addax addax-engine' "node-$number"; done
}

# By default, run the parts that native nodes cannot. tests/e2e/tests/native names the others.
[ $# != 0 ] || set -- install guides classes shared shared_encrypted web_ui deaths
for part; do $part; done
step passed
