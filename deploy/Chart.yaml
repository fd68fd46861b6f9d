apiVersion: v2
name: addax
description: Replicated block storage over NVMe/TCP, with a CSI driver
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.30.0-0"
keywords: [storage, csi, nvme]
