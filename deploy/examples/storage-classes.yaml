# Classes beside the chart's `addax`. docs/guide/csi.md has all parameters.
# For a database that replicates by itself: one copy, where the pod is.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: addax-single }
provisioner: csi.addax.io
allowVolumeExpansion: true
volumeBindingMode: WaitForFirstConsumer
parameters:
  numberOfReplicas: "1"
  dataLocality: best-effort
  csi.storage.k8s.io/fstype: xfs
---
# A write is acknowledged by two copies at least, every read is checked, and the volume outlives its claim.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: addax-safe }
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: Retain
parameters:
  numberOfReplicas: "3"
  minInSync: "2"
  checksums: "true"
---
# LUKS2, by the entry `passphrase` of the Secret `addax-passphrase` beside the claim.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: addax-encrypted }
provisioner: csi.addax.io
allowVolumeExpansion: true
parameters:
  encrypted: "true"
  csi.storage.k8s.io/node-stage-secret-name: addax-passphrase
  csi.storage.k8s.io/node-stage-secret-namespace: ${pvc.namespace}
