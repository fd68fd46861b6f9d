# Two pods, on any nodes, that write to the same file system.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: shared }
spec:
  storageClassName: addax
  accessModes: [ReadWriteMany]
  resources: { requests: { storage: 1Gi } }
---
apiVersion: v1
kind: Pod
metadata: { name: shared-a }
spec:
  terminationGracePeriodSeconds: 1
  securityContext: { runAsUser: 1001, fsGroup: 2000 }
  containers:
    - name: main
      image: docker.io/library/busybox:1.37
      command: [sleep, "1000000"]
      volumeMounts: [{ name: data, mountPath: /data }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: shared } }]
---
apiVersion: v1
kind: Pod
metadata: { name: shared-b }
spec:
  terminationGracePeriodSeconds: 1
  securityContext: { runAsUser: 1002, fsGroup: 2000 }
  containers:
    - name: main
      image: docker.io/library/busybox:1.37
      command: [sleep, "1000000"]
      volumeMounts: [{ name: data, mountPath: /data }]
  volumes: [{ name: data, persistentVolumeClaim: { claimName: shared } }]
