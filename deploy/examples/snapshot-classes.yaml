# An alternative to the chart's `addax` class that does not freeze the file system. Its snapshots are crash-consistent.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: { name: addax-unfrozen }
driver: csi.addax.io
deletionPolicy: Delete
parameters: { freeze: "false" }
---
# Snapshots of this class are backups in the BackupTarget `default`. They survive the loss of the cluster.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: { name: addax-backup }
driver: csi.addax.io
deletionPolicy: Retain
parameters: { type: backup }
