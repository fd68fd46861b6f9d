# Copies the files of the claim `first`, of any class, into the new claim `moved`. Nothing else may write to `first` meanwhile.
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
          # Not `diff -r`: it fails on links to nowhere. Databases refuse a folder that they do not know, and e2fsck makes its own anew.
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
