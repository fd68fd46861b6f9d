#!/bin/bash
# Runs the Kubernetes external-storage tests that work on the nodes of this cluster.
# FOCUS selects tests, and PROCESSES is the number that run concurrently. Arguments are passed to Ginkgo (-dry-run, with
# PROCESSES=1, lists the selected tests).
# shellcheck source=tests/interop/kubelet/common.sh
. "$(dirname "$0")/common.sh"

# These tests need volume populator images, or a dedicated machine.
CANNOT='any volume data source|-performance'
((nodes > 1)) || CANNOT+='|different node'
cp tests/interop/kubelet/driver.yaml "$WORK"
if is_native; then
	# Native nodes cannot mount NFS.
	CANNOT+='|\((default fs|filesystem volmode|ext4|xfs)\).*access the single volume from pods on different node'
	# A machine without CAP_SYS_RESOURCE cannot expand a mounted ext4, which is the default file system.
	setpriv --dump | grep -q sys_resource || CANNOT+='|\((default fs|ext4)\).*(when PVC is edited while pod is using it|expansion of pvcs created for ephemeral)'
	export KUBE_SSH_USER=root KUBE_SSH_KEY_PATH=$WORK/ssh-key
	: "${PROCESSES:=8}"
else
	# Guests have no SSH server.
	CANNOT+='|Disruptive'
fi

# The trash would fill the disks, and concurrent tests can delay the renewal of leases.
values=settings.trash-retention-seconds=0,csi.leaseSeconds=180,settings.node-lease-duration-seconds=600,settings.node-lease-renew-seconds=30
helm status addax -n addax-system >/dev/null 2>&1 || install --set $values
kubectl apply -f deploy/examples/attributes-class.yaml

# Ginkgo recognizes a compiled suite by its suffix.
cp "$SIDECARS/storage-e2e" "$WORK/storage.test"
suite() {
	"$SIDECARS/ginkgo" -no-color -v -silence-skips -timeout 6h -focus "External Storage .*(${FOCUS:-.})" -skip "$CANNOT" "$@" \
		"$WORK/storage.test" -- -storage.testdriver "$WORK/driver.yaml" -repo-root "$root" -provider local
}
status=0
step "external storage"
suite -procs "${PROCESSES:-1}" -label-filter '!Disruptive' "$@" || status=$?
step "external storage: the tests that stop a kubelet"
suite -label-filter Disruptive "$@" || status=$?
is "the status of the suite" $status 0
step passed
