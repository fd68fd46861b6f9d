apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: backups.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Backup
    plural: backups
    shortNames:
    - axb
    singular: backup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.volume
      name: Volume
      type: string
    - jsonPath: .spec.backupTarget
      name: Target
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.progress
      name: Progress
      type: integer
    - jsonPath: .status.snapshotCreatedAt
      name: Taken
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The contents of a volume at one point in time, stored in a backup target.
        properties:
          spec:
            description: Source and destination of the backup.
            properties:
              backupTarget:
                default: default
                description: Name of the BackupTarget. Defaults to `default`. Immutable.
                maxLength: 63
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: backupTarget cannot change
                  rule: self == oldSelf
              deletionPolicy:
                default: Retain
                description: >-
                  What happens to the stored data when this object is deleted. Defaults to
                  `Retain`.
                enum:
                - Retain
                - Delete
                type: string
              full:
                description: >-
                  Whether to read and upload every block again, instead of only the blocks that
                  changed.
                type: boolean
              labels:
                additionalProperties:
                  type: string
                description: Labels to store with the backup.
                maxProperties: 32
                type: object
              name:
                description: |-
                  Name of the backup within its volume and in the store, which the command line and the web UI show. Defaults to the
                  name of the object. Immutable.
                maxLength: 63
                pattern: ^[a-z0-9][-a-z0-9]*[a-z0-9]$
                type: string
              snapshot:
                description: Name of the snapshot to back up. If empty, a new snapshot is taken. Immutable.
                maxLength: 63
                type: string
              storedID:
                description: |-
                  Set by the backup controller: the ID of the backup that it found in the store. The object never stands for
                  another backup of the same name.
                maxLength: 64
                type: string
              storedName:
                description: |-
                  Set by the backup controller: the name of a backup that it found in the store. No new backup is made for this
                  object. Immutable.
                maxLength: 253
                type: string
              volume:
                description: Name of the volume. Immutable.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volume cannot change
                  rule: self == oldSelf
              zeroLostBlocks:
                description: |-
                  Whether to store zeroes for blocks that no replica can read. By default, such a block fails the backup. A backup with
                  this option includes the data of its backing image, and is never the base of an incremental backup.
                type: boolean
            required:
            - volume
            type: object
            x-kubernetes-validations:
            - message: name cannot change
              rule: >-
                has(self.name) == has(oldSelf.name) && (!has(self.name) || self.name ==
                oldSelf.name)
            - message: snapshot cannot change
              rule: >-
                has(self.snapshot) == has(oldSelf.snapshot) && (!has(self.snapshot) ||
                self.snapshot == oldSelf.snapshot)
            - message: storedName cannot change
              rule: >-
                has(self.storedName) == has(oldSelf.storedName) && (!has(self.storedName) ||
                self.storedName == oldSelf.storedName)
          status:
            description: Observed state of the backup.
            nullable: true
            properties:
              backingImage:
                description: >-
                  Name of the backing image in the store that the backup depends on. The backup
                  holds only the changes to it.
                type: string
              completedAt:
                description: Time at which the backup was completed.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: Conditions of the backup.
                items:
                  description: One aspect of the object's current state.
                  properties:
                    lastTransitionTime:
                      description: Time at which the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable explanation of the status.
                      type: string
                    reason:
                      description: Machine-readable reason for the status, in CamelCase.
                      type: string
                    status:
                      description: "Status of the condition: True, False or Unknown."
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Type of the condition, in CamelCase.
                      maxLength: 64
                      minLength: 1
                      type: string
                  required:
                  - lastTransitionTime
                  - status
                  - type
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              droppedSnapshots:
                description: |-
                  UUIDs of the earlier snapshots of this backup, which the disks dropped. After each drop, the backup was repeated with a
                  new snapshot.
                items:
                  maxLength: 36
                  type: string
                maxItems: 16
                type: array
              identity:
                description: >-
                  Identity of the stored backup and of its volume, and the position of the backup
                  in that volume's history.
                nullable: true
                properties:
                  ancestors:
                    description: >-
                      The backup from which the volume was last restored, followed by the ancestors
                      of that backup.
                    items:
                      description: A point in the history of a volume from which another history continues.
                      properties:
                        sequence:
                          default: 0
                          description: Sequence number of the backup that was restored.
                          format: int64
                          type: integer
                        volumeUID:
                          default: ""
                          description: UUID of the volume.
                          type: string
                      type: object
                    type: array
                  id:
                    description: >-
                      Digest of the backup's name, volume, snapshot and block map. Empty until the
                      backup is complete.
                    type: string
                  sequence:
                    default: 0
                    description: >-
                      Position among the backups of that volume. A backup of a later snapshot has a
                      higher number.
                    format: int64
                    type: integer
                  volumeUID:
                    default: ""
                    description: >-
                      UUID of the volume that was backed up, or `unknown` if the backup does not
                      record it.
                    type: string
                type: object
              incremental:
                description: Whether only the changes since an earlier backup were read.
                type: boolean
              labels:
                additionalProperties:
                  type: string
                description: Labels that are stored with the backup.
                type: object
              objectLock:
                description: >-
                  Lock that this cluster has given to every object that a restore needs, if the
                  target has `objectLock`.
                nullable: true
                properties:
                  mode:
                    description: Mode of the lock.
                    enum:
                    - governance
                    - compliance
                    type: string
                  retainUntil:
                    description: Time until which the objects cannot be deleted.
                    format: date-time
                    type: string
                required:
                - mode
                - retainUntil
                type: object
              ownerID:
                description: Node whose agent uploads or uploaded the backup.
                type: string
              progress:
                default: 0
                description: Progress in percent.
                format: int32
                maximum: 100.0
                minimum: 0.0
                type: integer
              sectorSize:
                description: >-
                  Logical sector size of the volume that was backed up, in bytes. Longhorn
                  records none, so its backups have 512.
                format: int32
                minimum: 0.0
                type: integer
              size:
                description: >-
                  Uncompressed size of the blocks that the backup refers to, in bytes. Other
                  backups may share these blocks.
                format: int64
                type: integer
              snapshot:
                description: Name of the Snapshot that is backed up.
                type: string
              snapshotCreatedAt:
                description: Time of the data in the backup.
                format: date-time
                nullable: true
                type: string
              snapshotUUID:
                description: UUID of that snapshot.
                type: string
              state:
                default: pending
                description: Lifecycle state of the backup.
                enum:
                - pending
                - inProgress
                - completed
                - failed
                - unavailable
                type: string
              uploadedBytes:
                description: Compressed bytes that this backup uploaded.
                format: int64
                type: integer
              url:
                description: URL of the backup, in the form that Longhorn uses.
                type: string
              volumeSize:
                description: Size of the volume that the backup restores, in bytes.
                format: int64
                type: integer
            type: object
        required:
        - spec
        title: Backup
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be 2 to 63 lower-case letters, digits and '-', beginning and
            ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9][-a-z0-9]*[a-z0-9]$')
    served: true
    storage: true
    subresources:
      status: {}
