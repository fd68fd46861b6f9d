#!/bin/bash
# Usage: rebuild.sh before|after DIRECTORY
# Tests docs/tasks/rebuild-from-git.md. The two parts run on two native clusters, which share only DIRECTORY: values files,
# manifests, the data of an S3 server, and the checksums that the pods must find.
#
#   before  Installs the files, lets the pods of a StatefulSet write, and runs the nightly backup.
#   after   Installs the same files while the S3 server is down, checks that the claims wait, and starts the server.
# shellcheck source=tests/interop/kubelet/common.sh
. "$(dirname "$0")/common.sh"
is_native || fail "this script needs native nodes"
command -v minio >/dev/null || fail "minio is not on the PATH; run \`make setup\`"

page=docs/tasks/rebuild-from-git.md
part=${1:?name a part}
files=$(realpath "${2:?name a directory}")
mapfile -t pods < <(seq -f db-%g 0 $((nodes - 1)))
# The server runs in the network namespace of the control plane, which every node reaches.
address=192.0.2.1:9000
user=addax-test
password=addax-test-password
server=

start_store() {
	mkdir -p "$files/minio"
	env -C "$files/minio" HOME="$files/minio" MINIO_ROOT_USER=$user MINIO_ROOT_PASSWORD=$password MINIO_BROWSER=off MINIO_UPDATE=off \
		MINIO_CI_CD=on minio server data --quiet --address $address </dev/null &>>"$WORK/log/minio.log" &
	server=$!
	eventually is_store_ready
}
is_store_ready() {
	kill -0 "$server" || fail "the S3 server has exited: $(tail -n 20 "$WORK/log/minio.log")"
	curl -fs --noproxy '*' --max-time 10 -o /dev/null "http://$address/minio/health/cluster"
}
create_bucket() {
	curl -fsS --noproxy '*' --max-time 60 -X PUT -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
		--aws-sigv4 aws:amz:us-east-1:s3 --user $user:$password "http://$address/backups"
}
stop_store() {
	[ -z "$server" ] || { kill "$server" && wait "$server"; } || true
	server=
}
report_backups() {
	kubectl -n addax-system get backuptargets.addax.io -o yaml
	kubectl -n addax-system get backups.addax.io,recurringjobs.addax.io,orphans.addax.io
	addax status
}
trap '[ $? = 0 ] || { report; report_backups; }; stop_store' EXIT

write_files() {
	(cd "$files" && BUCKET=backups REGION=us-east-1 follow $page '1. Write the values')
	# The test adds the Secret, and keeps only one backup.
	cat >"$files/values.yaml" <<END
extraObjects:
  - apiVersion: v1
    kind: Secret
    metadata: { name: s3, namespace: addax-system }
    stringData: { AWS_ACCESS_KEY_ID: $user, AWS_SECRET_ACCESS_KEY: $password, AWS_ENDPOINTS: "http://$address" }
recurringJobs:
  nightly: { retain: 1 }
END
	# A pod that finds an empty volume writes new random data, so its checksum reveals that.
	cat >"$files/manifests.yaml" <<END
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db }
spec:
  replicas: $nodes
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: docker.io/library/busybox:1.37
          volumeMounts: [{ name: data, mountPath: /data }]
          command:
            - sh
            - -ec
            - |
              [ -e /data/table ] || dd if=/dev/urandom of=/data/table bs=1M count=8
              sync /data/table /data
              touch /tmp/started
              exec sleep 1000000
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { storageClassName: addax, accessModes: [ReadWriteOnce], resources: { requests: { storage: 320Mi } } }
END
}

apply_files() {
	step "the values file and the manifests"
	install --values "$files/backup-values.yaml" --values "$files/values.yaml"
	kubectl apply -f "$files/manifests.yaml"
}

has_started() { inside "$1" 'test -e /tmp/started' 2>/dev/null; }
# checksum POD: prints the checksum of the pod's data.
checksum() { inside "$1" 'md5sum </data/table'; }
# volume_field NAMESPACE CLAIM FIELD: prints a field of the claim's Volume.
volume_field() {
	local name
	name=$(kubectl -n "$1" get pvc "$2" -o 'jsonpath={.spec.volumeName}') && [ -n "$name" ] &&
		kubectl -n addax-system get volumes.addax.io "$name" -o "jsonpath={.$3}"
}
# has_field POD FIELD VALUE
has_field() { [ "$(volume_field default "data-$1" "$2")" = "$3" ]; }
# has_count KIND COUNT
has_count() { [ "$(kubectl -n addax-system get "$1.addax.io" -o name | wc -l)" = "$2" ]; }
has_event() { kubectl get events --field-selector "involvedObject.kind=PersistentVolumeClaim,involvedObject.name=$1" | grep -F "$2"; }
status_lacks() { ! status_has "$@"; }

# Stands in for the schedule. A backup records the claim of its volume, so the managers must have seen that first.
run_nightly_job() {
	local pod
	for pod in "${pods[@]}"; do eventually has_field "$pod" status.kubernetes.persistentVolumeClaim "default/data-$pod"; done
	addax recurring-job run-now nightly --timeout 900
}

# starts_empty NAMESPACE CLAIM ANNOTATIONS: creates a claim, checks that it is bound without a backup, and deletes it.
starts_empty() {
	echo "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {namespace: $1, name: $2, annotations: {$3}},
		spec: {storageClassName: addax, accessModes: [ReadWriteOnce], resources: {requests: {storage: 320Mi}}}}" | apply
	await 'jsonpath={.status.phase}=Bound' -n "$1" "pvc/$2"
	local source
	source=$(volume_field "$1" "$2" spec.fromBackup)
	is "the backup of $1/$2" "$source" ''
	kubectl -n "$1" delete pvc "$2"
}

delete_workload() {
	kubectl delete statefulset/db "${pods[@]/#/pvc/data-}"
	all_is_gone
}

before() {
	local pod
	write_files
	start_store
	create_bucket
	apply_files
	for pod in "${pods[@]}"; do
		eventually has_started "$pod"
		checksum "$pod" >"$files/$pod.checksum"
	done

	step "the nightly backup"
	run_nightly_job
	eventually has_count backups "$nodes"

	# As in a disaster, the store learns nothing of the cluster's end. cluster.sh then deletes the nodes with their disks.
	step "the cluster is lost"
	stop_store
	delete_workload
}

after() {
	local pod
	apply_files

	step "the claims wait while the store is unreachable"
	for pod in "${pods[@]}"; do
		eventually has_event "data-$pod" 'the target is unavailable'
		eventually status_has "default/data-$pod" "the target is unavailable: cannot list s3://backups@us-east-1/prod: "
		eventually status_lacks 'no node is ready' ''
		is "the phase of $pod" "$(kubectl get pod "$pod" -o 'jsonpath={.status.phase}')" Pending
	done
	addax status || true
	has_count volumes 0
	starts_empty default scratch "addax.io/start-empty: 'true'"

	step "the store returns, and the pods find their data"
	start_store
	for pod in "${pods[@]}"; do
		eventually has_started "$pod"
		is "the checksum of $pod" "$(checksum "$pod")" "$(cat "$files/$pod.checksum")"
	done
	eventually status_lacks 'cannot start from backup target' ''

	step "a claim of the same name in another namespace"
	kubectl create namespace other
	starts_empty other data-db-0 ''
	eventually has_count volumes "$nodes"

	step "the newest backup of a claim is restored as a claim of another namespace"
	addax backup restore default/data-db-0/latest --claim other/copy
	await 'jsonpath={.status.phase}=Bound' -n other pvc/copy
	is "the backup of other/copy" "$(volume_field other copy spec.fromBackup.id)" "$(volume_field default data-db-0 spec.fromBackup.id)"
	kubectl -n other delete pvc copy
	eventually has_count volumes "$nodes"
	addax trash rm --all --yes

	step "the job keeps the lost cluster's backups until they are handed over"
	for pod in "${pods[@]}"; do eventually has_field "$pod" status.restore.phase restored; done
	run_nightly_job
	eventually has_count backups $((2 * nodes))
	is "the number of deletions" "$(kubectl -n addax-system get backups.addax.io -o 'jsonpath={.items[*].metadata.deletionTimestamp}' | wc -w)" 0
	follow $page '6. Take over the old backups'
	run_nightly_job
	eventually has_count backups "$nodes"
	delete_workload
}

case $part in
before | after) "$part" ;;
*) fail "the part is '$part'; use before or after" ;;
esac
step passed
