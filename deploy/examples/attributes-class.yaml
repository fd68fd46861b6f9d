# Limits that a claim takes on while it is used, by its `spec.volumeAttributesClassName`. Needs Kubernetes 1.34.
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: { name: addax-limited }
driverName: csi.addax.io
parameters: { iops: "2000", mibPerSecond: "100" }
