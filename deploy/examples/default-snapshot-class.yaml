# The VolumeSnapshotClass that the chart creates if the cluster supports snapshots. Apply it if you install from
# manifests.yaml.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: addax
  annotations: { snapshot.storage.kubernetes.io/is-default-class: "true" }
driver: csi.addax.io
deletionPolicy: Delete
