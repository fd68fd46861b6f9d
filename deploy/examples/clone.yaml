apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: clone }
spec:
  storageClassName: addax
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 1Gi } }
  dataSource: { kind: PersistentVolumeClaim, name: first }
---
apiVersion: v1
kind: Pod
metadata: { name: clone }
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: docker.io/library/busybox:1.37
      command: [sleep, "1000000"]
      volumeMounts: [{ name: data, mountPath: /data }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: clone } }]
