# Beside the chart's `addax`: the file system is not frozen, so a snapshot is what a power cut would have left.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: { name: addax-unfrozen }
driver: csi.addax.io
deletionPolicy: Delete
parameters: { freeze: "false" }
