# What the chart adds where the cluster has VolumeSnapshots; for those who install by manifests.yaml.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: addax
  annotations: { snapshot.storage.kubernetes.io/is-default-class: "true" }
driver: csi.addax.io
deletionPolicy: Delete
