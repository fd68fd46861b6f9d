#!/bin/bash
# Runs the Kubernetes external-storage tests that work on the nodes of this cluster.
# FOCUS selects tests. Arguments are passed to the suite (-ginkgo.dry-run lists the selected tests).
# shellcheck source=tests/kubelet/common.sh
. "$(dirname "$0")/common.sh"

# These tests need SSH access to the node, volume populator images, or a fast node.
CANNOT='Disruptive|any volume data source|-performance'
((nodes > 1)) || CANNOT+='|different node'

helm status addax -n addax-system >/dev/null 2>&1 || install --set csi.leaseSeconds=180
kubectl apply -f deploy/examples/attributes-class.yaml
step "external storage"
"$SIDECARS/storage-e2e" -storage.testdriver tests/storage-e2e/driver.yaml -repo-root . -ginkgo.no-color -ginkgo.v -ginkgo.silence-skips \
	-ginkgo.timeout 6h -ginkgo.focus "External Storage .*(${FOCUS:-.})" -ginkgo.skip "$CANNOT" "$@"
