# Copies the block device of the PersistentVolumeClaim `first`, of any StorageClass, to the new PVC `moved`. Stop all
# writes to `first` before you apply this file.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: { name: moved }
spec:
  storageClassName: addax
  volumeMode: Block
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
          command:
            - sh
            - -ec
            - |
              old=$(blockdev --getss /dev/old)
              if [ "$old" != "$(blockdev --getss /dev/new)" ]; then
                echo "the source has $old-byte sectors; recreate the PVC moved with a StorageClass that has sectorSize $old" >&2
                exit 1
              fi
              dd if=/dev/old of=/dev/new bs=4M conv=fsync
              dd if=/dev/new bs=4M iflag=direct | head -c "$(blockdev --getsize64 /dev/old)" | cmp /dev/old -
          volumeDevices: [{ name: old, devicePath: /dev/old }, { name: new, devicePath: /dev/new }]
      volumes:
        - { name: old, persistentVolumeClaim: { claimName: first } }
        - { name: new, persistentVolumeClaim: { claimName: moved } }
