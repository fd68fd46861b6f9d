#!/bin/bash
# Kubernetes' external-storage tests. Those that need a second node, or another image than BusyBox, cannot pass here.
# FOCUS chooses among them; arguments are theirs (-ginkgo.dry-run lists what would run).
# shellcheck source=tests/kubelet/common.sh
. "$(dirname "$0")/common.sh"

helm status addax -n addax-system >/dev/null 2>&1 || install
kubectl apply -f deploy/examples/attributes-class.yaml
step "external storage"
"$SIDECARS/storage-e2e" -storage.testdriver tests/storage-e2e/driver.yaml -ginkgo.no-color -ginkgo.v -ginkgo.silence-skips \
	-ginkgo.focus "${FOCUS:-Dynamic PV.* (volumes|volume-expand|provisioning) }" -ginkgo.skip 'Disruptive|Serial' "$@"
