# shellcheck shell=bash
# Shared functions for the pages about snapshots, backups and imports.
# shellcheck disable=SC2154  # run.sh sets the variables.

# steps NUMBER...: follows the numbered sections of the page.
steps() {
	local number heading
	for number; do
		heading=$(sed -n "s/^## \($number\. .*\)/\1/p" "$root/docs/$page.md")
		follow "${heading:?the page has no step $number}"
	done
}

# start_bucket [ADDRESS]: starts an S3 server, and exports the variables that the pages ask for.
start_bucket() {
	start_s3 "$@"
	export AWS_ENDPOINTS=$S3_ENDPOINT BUCKET=backups REGION=us-east-1 URL=s3://backups@us-east-1/prod
}

create_locked_bucket() {
	export BUCKET=locked-backups URL=s3://locked-backups@us-east-1/prod
	s3 PUT $BUCKET -H 'x-amz-bucket-object-lock-enabled: true'
}

# Creates the volume `data`, and mounts it with one file.
create_data() {
	addax -q volume create data --size 64MiB >/dev/null
	addax -q mount data /mnt/data >/dev/null
	write_orders monday
}
write_orders() { echo "$1" >/mnt/data/orders.csv && sync -f /mnt/data; }
# has_orders VOLUME TEXT
has_orders() {
	mountpoint -q "/mnt/$1" || addax -q mount "$1" "/mnt/$1" >/dev/null
	[ "$(cat "/mnt/$1/orders.csv")" = "$2" ] || fail "volume $1 does not have the orders of $2"
}

# Stops the local cluster, and starts an empty one.
replace_cluster() {
	addax -q unmount data
	addax -q down
	ADDAX_DIR=$work/new
	cluster
}

# Creates the namespace `shop`, and removes it with all backup objects when the script ends.
create_shop() {
	export NAMESPACE=shop PVC=data WORKLOAD=deployment/web
	trap 'status=$?; [ $status = 0 ] || report; delete_shop; exit $status' EXIT
	kubectl create namespace shop
}
delete_shop() {
	set +e
	trap - ERR
	kubectl -n shop delete deployment,pod,pvc --all
	kubectl delete namespace shop
	kubectl delete pv old --ignore-not-found
	kubectl -n addax-system wait --for=delete --timeout=2m volumes.addax.io --all
	kubectl -n addax-system delete recurringjobs.addax.io --all
	for target in $(kubectl -n addax-system get backuptargets.addax.io -o name); do addax backup-target rm "${target#*/}"; done
	addax setting unset trash-retention-seconds
	addax trash rm --all --yes
	[ -z "${s3_server:-}" ] || kill "$s3_server"
}

create_claim() {
	echo "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {namespace: shop, name: $PVC},
		spec: {storageClassName: ${1:-addax}, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}" | apply
}
# create_web [REPLICAS]: creates a Deployment that mounts the claim.
create_web() {
	echo "{apiVersion: apps/v1, kind: Deployment, metadata: {namespace: shop, name: web}, spec: {replicas: ${1:-1},
		selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 1,
		containers: [{name: main, image: 'docker.io/library/busybox:1.37', command: [sleep, '86400'], volumeMounts: [{name: data, mountPath: /data}]}],
		volumes: [{name: data, persistentVolumeClaim: {claimName: $PVC}}]}}}}" | apply
	kubectl -n shop rollout status --timeout=10m deployment/web
}
in_web() { kubectl -n shop exec deployment/web -- sh -ec "$1"; }
