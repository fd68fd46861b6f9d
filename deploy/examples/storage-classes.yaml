# Alternatives to the chart's `addax` StorageClass. See docs/reference/storage-class.md for all parameters.
# For a database that replicates its own data: one replica, preferably on the pod's node.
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
# Acknowledges a write only when at least two replicas have it, and retains the volume after its
# PVC is deleted.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: addax-safe }
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: Retain
parameters:
  numberOfReplicas: "3"
  minInSync: "2"
---
# Encrypts the volume with LUKS2, using the key `passphrase` of the Secret `addax-passphrase` in the PVC's namespace.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: addax-encrypted }
provisioner: csi.addax.io
allowVolumeExpansion: true
parameters:
  encrypted: "true"
  csi.storage.k8s.io/node-stage-secret-name: addax-passphrase
  csi.storage.k8s.io/node-stage-secret-namespace: ${pvc.namespace}
