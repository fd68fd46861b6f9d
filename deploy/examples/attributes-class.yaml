# QoS limits that you can apply to a PersistentVolumeClaim in use by setting its `spec.volumeAttributesClassName`.
# Requires Kubernetes 1.34.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: { name: addax-limited }
driverName: csi.addax.io
parameters: { iops: "2000", mibPerSecond: "100" }
