# Copies the files of the PersistentVolumeClaim `first`, of any StorageClass, to the new PVC `moved`. Stop all writes to
# `first` before you apply this file.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: moved }
spec:
  storageClassName: addax
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 2Gi } }
---
apiVersion: batch/v1
kind: Job
metadata: { name: migrate }
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: copy
          image: docker.io/library/busybox:1.37
          # Compare checksums, because `diff -r` fails on dangling symbolic links. Remove lost+found, because databases
          # reject unknown directories; e2fsck recreates it when needed.
          command:
            - sh
            - -ec
            - |
              rmdir /new/lost+found 2>/dev/null || true
              cp -a /old/. /new
              sync
              sums() { cd "$1" && find . -type f -exec sha256sum {} + | sort; }
              sums /old >/tmp/sums
              sums /new | diff /tmp/sums -
          volumeMounts: [{ name: old, mountPath: /old, readOnly: true }, { name: new, mountPath: /new }]
      volumes:
        - { name: old, persistentVolumeClaim: { claimName: first } }
        - { name: new, persistentVolumeClaim: { claimName: moved } }
