#!/bin/bash
# Kubernetes' external-storage tests that a single node can run.
# FOCUS chooses among them; arguments are theirs (-ginkgo.dry-run lists what would run).
# shellcheck source=tests/kubelet/common.sh
. "$(dirname "$0")/common.sh"

# They need a second node, a shell on the node by SSH, the images of a volume populator, or a node that is fast.
CANNOT='different node|Disruptive|any volume data source|-performance'

helm status addax -n addax-system >/dev/null 2>&1 || install --set csi.leaseSeconds=180
kubectl apply -f deploy/examples/attributes-class.yaml
step "external storage"
"$SIDECARS/storage-e2e" -storage.testdriver tests/storage-e2e/driver.yaml -repo-root . -ginkgo.no-color -ginkgo.v -ginkgo.silence-skips \
	-ginkgo.timeout 6h -ginkgo.focus "External Storage .*(${FOCUS:-.})" -ginkgo.skip "$CANNOT" "$@"
