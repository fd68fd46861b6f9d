apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: replicas.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Replica
    plural: replicas
    shortNames:
    - axr
    singular: replica
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.volumeName
      name: Volume
      type: string
    - jsonPath: .status.currentState
      name: State
      type: string
    - jsonPath: .spec.nodeID
      name: Node
      type: string
    - jsonPath: .spec.diskID
      name: Disk
      type: string
    - jsonPath: .spec.failedAt
      name: Failed
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: One instance of a volume's data, on one disk of one node.
        properties:
          spec:
            description: Desired state of the replica.
            properties:
              adoptLvol:
                description: >-
                  Unmanaged lvol on the disk that was adopted as the replica's data. See
                  `spec.adoption.lvol` of the Volume.
                maxLength: 63
                type: string
              confirmLoss:
                description: |-
                  Confirms that deleting this replica may lose snapshots that no other replica holds, and blocks that no other
                  replica can read. `addax node rm` and `addax disk remove --force` set it after the user confirms.
                type: boolean
              desireState:
                default: stopped
                description: Whether the replica should be running or stopped.
                enum:
                - running
                - stopped
                type: string
              diskID:
                description: |-
                  Name of the disk that holds the replica. Empty until the replica is scheduled. It changes only when the disk is
                  imported under another name.
                maxLength: 253
                type: string
              failedAt:
                description: >-
                  Time at which the engine marked the replica as failed. Unset while the replica
                  is in use.
                format: date-time
                nullable: true
                type: string
              flapCount:
                description: >-
                  Number of recent times that the replica left the in-sync set. From the third,
                  its rebuild is held back for a growing time.
                format: int32
                minimum: 0.0
                type: integer
              fullCloneOf:
                description: |-
                  UUID of the source snapshot of a full clone, whose data is copied from other replicas. Empty if the replica is
                  not a full clone. Immutable.
                maxLength: 36
                type: string
                x-kubernetes-validations:
                - message: fullCloneOf cannot change
                  rule: self == oldSelf
              imageCopy:
                description: >-
                  If set, this object is the copy of a backing image on its disk, and belongs to
                  no volume.
                nullable: true
                properties:
                  allocatedBytes:
                    description: Bytes that the complete copy is expected to occupy.
                    format: int64
                    type: integer
                  size:
                    description: Size of the contents in bytes.
                    format: int64
                    type: integer
                  snapshot:
                    description: UUID of the snapshot that holds the contents.
                    maxLength: 36
                    minLength: 36
                    type: string
                required:
                - allocatedBytes
                - size
                - snapshot
                type: object
              lastFailedAt:
                description: >-
                  Time of the last failure. Unlike `failedAt`, it is kept when the replica is
                  reused.
                format: date-time
                nullable: true
                type: string
              lastFailure:
                description: Cause of the last failure; absent once the replica is in sync again.
                nullable: true
                properties:
                  message:
                    description: The error that the engine or the agent reported.
                    type: string
                  outOfSpace:
                    description: Whether the replica's disk ran out of space.
                    type: boolean
                  slow:
                    description: Whether the replica was persistently slower than its peers.
                    type: boolean
                type: object
              lastHealthyAt:
                description: Time at which the replica last became in sync.
                format: date-time
                nullable: true
                type: string
              moveTo:
                description: >-
                  If set, the volume rebuilds a replacement on another disk, and then removes
                  this replica. `addax volume move-replica` sets it.
                nullable: true
                properties:
                  automaticSince:
                    description: |-
                      Time at which Addax requested the move, because the replica's disk was short of space. Addax withdraws such a request if
                      it cannot be met. Unset if a user has requested the move.
                    format: date-time
                    nullable: true
                    type: string
                  diskID:
                    description: >-
                      Disk of that node to which the replica moves. If empty, the scheduler chooses
                      one.
                    maxLength: 253
                    type: string
                  nodeID:
                    description: Node to which the replica moves. If empty, the scheduler chooses one.
                    maxLength: 253
                    type: string
                type: object
              nodeID:
                description: |-
                  Node that holds the replica. Empty until the replica is scheduled. It changes only when the disk moves to
                  another node.
                maxLength: 253
                type: string
              outOfSyncSince:
                description: |-
                  Time at which the replica was found to have left the in-sync set. A failed rebuild does not change it. Of several
                  stale replicas, the one with the latest time has missed the fewest writes.
                format: date-time
                nullable: true
                type: string
              rebuildRetryCount:
                description: Number of failed rebuilds since the replica was last in sync.
                format: int32
                minimum: 0.0
                type: integer
              size:
                description: >-
                  Requested capacity of the replica, in bytes. The volume's actual size is in its
                  membership record.
                format: int64
                minimum: 1048576.0
                type: integer
                x-kubernetes-validations:
                - message: size cannot shrink
                  rule: self >= oldSelf
              snapshotBytes:
                description: |-
                  Space that the replica reserves for the guaranteed snapshots that it has to copy from other replicas, in bytes. It is
                  granted together with the replica's size, and is cleared when the replica has those snapshots.
                format: int64
                minimum: 0.0
                type: integer
              sources:
                description: |-
                  Snapshots that back a linked clone, nearest first: the source snapshot, held by another replica on the same
                  disk, followed by the snapshots that back that replica. Empty if the replica is not a linked clone. Immutable.
                items:
                  description: A snapshot of a replica.
                  properties:
                    replica:
                      description: Name of the replica that holds the snapshot.
                      maxLength: 63
                      minLength: 1
                      type: string
                    snapshot:
                      description: UUID of the snapshot.
                      maxLength: 36
                      minLength: 36
                      type: string
                  required:
                  - replica
                  - snapshot
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-validations:
                - message: sources cannot change
                  rule: self == oldSelf
              standby:
                description: |-
                  Whether the replica belongs to a standby volume. It then reserves twice its size on its disk, which includes the
                  space of its restore point.
                type: boolean
              volumeName:
                description: Name of the volume to which the replica belongs. Immutable.
                maxLength: 52
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volumeName cannot change
                  rule: self == oldSelf
            required:
            - size
            - volumeName
            type: object
          status:
            description: Observed state of the replica.
            nullable: true
            properties:
              address:
                description: NVMe/TCP address to which the engine connects.
                nullable: true
                properties:
                  nqn:
                    description: NVMe qualified name of the subsystem.
                    type: string
                  traddr:
                    description: IP address of the listener.
                    type: string
                  trsvcid:
                    description: TCP port of the listener.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    type: integer
                required:
                - nqn
                - traddr
                - trsvcid
                type: object
              allocatedBytes:
                description: Bytes that the replica's head occupies on its disk, excluding snapshots.
                format: int64
                minimum: 0.0
                type: integer
              conditions:
                description: Conditions of the replica.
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
              copying:
                description: Progress of the snapshot that is currently being copied from other replicas.
                nullable: true
                properties:
                  message:
                    description: Reason why copying is stalled.
                    type: string
                  percent:
                    default: 0
                    description: Percentage of the volume that has been processed.
                    format: int32
                    maximum: 100.0
                    minimum: 0.0
                    type: integer
                  snapshot:
                    description: UUID of the snapshot.
                    maxLength: 36
                    type: string
                required:
                - snapshot
                type: object
              currentState:
                default: stopped
                description: Current state of the replica.
                enum:
                - stopped
                - starting
                - running
                - stopping
                - error
                - unknown
                type: string
              diskUUID:
                description: >-
                  UUID of the lvstore in which the replica last ran. The replica follows this
                  lvstore when the disk moves.
                type: string
              facts:
                description: Facts about the volume that the replica stores.
                nullable: true
                properties:
                  attachedHosts:
                    description: >-
                      NQNs of the hosts that are admitted, and may therefore have seen unflushed
                      writes.
                    items:
                      type: string
                    type: array
                  awaitsLoad:
                    description: |-
                      Whether the Volume requests an instant restore or live import that has not begun. No host is admitted while this
                      is set. Only an engine that reopens an unwritten volume sets it.
                    type: boolean
                  backup:
                    description: |-
                      Name of the last backup that was restored completely, unless a host or a revert has followed. The volume equals
                      it unless `partial` is set.
                    type: string
                  backupId:
                    description: ID of that backup.
                    type: string
                  caches:
                    description: >-
                      The hosts that may have cached the volume's data, and whether those caches are
                      outdated.
                    properties:
                      devices:
                        additionalProperties:
                          format: int64
                          minimum: 0.0
                          type: integer
                        description: |-
                          Maps the NQN of each host that has declared a handover with its device to the handover that outdated its device,
                          or to 0 if its device is current.
                        type: object
                      handover:
                        description: >-
                          Number of the latest handover. It rises whenever a host in `devices` loses the
                          volume to another host.
                        format: int64
                        minimum: 0.0
                        type: integer
                    type: object
                  deniedHosts:
                    description: |-
                      NQNs of the hosts that were attached when all replicas lost power with unflushed writes. Each is denied until it
                      has detached.
                    items:
                      type: string
                    type: array
                  epoch:
                    default: 0
                    description: Epoch of the engine that recorded the facts.
                    format: int64
                    minimum: 0.0
                    type: integer
                  generation:
                    description: |-
                      Generation of the contents. It increases with every revert, restore and forced open, after which whatever a
                      host has cached is invalid.
                    format: int64
                    minimum: 0.0
                    type: integer
                  head:
                    description: >-
                      UUID of the head that the facts describe. Empty if the volume was never
                      reverted.
                    type: string
                  hostEpoch:
                    description: Latest epoch in which a host was admitted.
                    format: int64
                    minimum: 0.0
                    type: integer
                  lineage:
                    description: Lineage of the engine that recorded the facts.
                    type: string
                  loaded:
                    description: The instant restore or live import that has completed.
                    nullable: true
                    properties:
                      backup:
                        description: Name of the backup in the store. Empty for an import.
                        type: string
                      missingBytes:
                        description: Number of bytes that were filled with zeroes because the source was given up.
                        format: int64
                        minimum: 0.0
                        type: integer
                      sourceId:
                        description: ID of the backup, or fingerprint of the imported data.
                        type: string
                    type: object
                  loading:
                    description: |-
                      The instant restore or live import that has begun and has not completed. Hosts are admitted, but snapshots,
                      reverts and restores in place are refused.
                    nullable: true
                    properties:
                      abandoned:
                        description: >-
                          Whether the source was given up. The rest of the volume is then filled with
                          zeroes.
                        type: boolean
                      backup:
                        description: Name of the backup in the store. Empty for an import.
                        type: string
                      sizeBytes:
                        default: 0
                        description: Number of bytes at the start of the volume that the source defines.
                        format: int64
                        minimum: 0.0
                        type: integer
                      sourceId:
                        description: >-
                          ID of the backup, or fingerprint of the imported data. The load never continues
                          from another source.
                        type: string
                    type: object
                  partial:
                    description: >-
                      The restore that has begun to write and has not completed. No host is admitted
                      while this is set.
                    nullable: true
                    properties:
                      backup:
                        default: ""
                        description: Name of the backup in the store.
                        type: string
                      backupId:
                        description: ID of that backup.
                        type: string
                      request:
                        description: >-
                          The request, as `restore/ID`. Empty for the restore that `spec.fromBackup`
                          requests.
                        type: string
                      snapshot:
                        description: >-
                          Name of the snapshot that holds the volume's last complete contents, if there
                          is one.
                        type: string
                    type: object
                  pastRequests:
                    description: >-
                      Up to 100 earlier reverts, restores in place and forced opens, oldest first.
                      They are never carried out again.
                    items:
                      type: string
                    type: array
                  request:
                    description: >-
                      The latest revert or restore in place, unless a host has followed. Repeating it
                      loses nothing.
                    type: string
                  requiredFeatures:
                    description: |-
                      Features that an agent must implement to serve the volume correctly. An agent that does not know one of them
                      refuses to open the volume.
                    items:
                      type: string
                    type: array
                  sealed:
                    description: |-
                      Whether `spec.fromBackup` may never write to the volume again, because a host was admitted, or a load or a
                      restore in place has begun. A load that has begun continues while `loading` is set.
                    type: boolean
                  sequence:
                    description: Number of changes within that epoch.
                    format: int64
                    minimum: 0.0
                    type: integer
                  undeclaredDevices:
                    description: >-
                      The hosts without Addax software that may have a device, and whether its cache
                      is outdated.
                    properties:
                      current:
                        description: NQNs of the hosts that were admitted last, and may reconnect their devices.
                        items:
                          type: string
                        type: array
                      generation:
                        description: Generation of the contents to which the hosts in `current` were admitted.
                        format: int64
                        minimum: 0.0
                        type: integer
                      hostEpoch:
                        description: >-
                          The volume's `hostEpoch` when the lists were updated. They are void if an
                          earlier release has admitted hosts since.
                        format: int64
                        minimum: 0.0
                        type: integer
                      outdated:
                        description: NQNs of the hosts that must create a new device, oldest first.
                        items:
                          type: string
                        type: array
                      refused:
                        description: NQNs of the hosts in `outdated` whose reconnection was refused.
                        items:
                          type: string
                        type: array
                    type: object
                type: object
              flatten:
                description: >-
                  Progress of flattening. Once it is complete, no entry of `spec.sources` backs
                  the replica.
                nullable: true
                properties:
                  complete:
                    default: false
                    description: Whether the replica is independent of its source.
                    type: boolean
                  message:
                    description: Reason why copying is stalled.
                    type: string
                  remainingBytes:
                    default: 0
                    description: Upper bound of the data that remains to be copied, in bytes.
                    format: int64
                    minimum: 0.0
                    type: integer
                type: object
              flattenedSource:
                description: >-
                  Nearest replica in `spec.sources` that has been flattened. The entries after it
                  no longer back this replica.
                maxLength: 63
                type: string
              fresh:
                description: >-
                  Whether no engine has ever used the replica, so that it holds no volume data.
                  Unset until its agent reports it.
                nullable: true
                type: boolean
              inconsistent:
                description: |-
                  Whether the replica may have no consistent contents until its rebuild completes, so that a forced open needs
                  `allowInconsistent`. The replica is new, or its disk had no space to preserve its earlier contents.
                type: boolean
              instanceManagerName:
                description: Name of the InstanceManager that runs the replica.
                type: string
              integrity:
                description: State of the replica's checksums, and of the verification of its snapshots.
                nullable: true
                properties:
                  checksums:
                    description: State of the checksums.
                    enum:
                    - unavailable
                    - disabled
                    - computing
                    - active
                    type: string
                  message:
                    description: Reason why checksums are unavailable, and what to do.
                    type: string
                  verification:
                    description: The current or most recent verification of the replica's snapshots.
                    nullable: true
                    properties:
                      finished:
                        default: false
                        description: Whether all snapshots have been read.
                        type: boolean
                      id:
                        description: ID of the volume's verification.
                        maxLength: 64
                        type: string
                      message:
                        description: Reason why the verification is stalled.
                        type: string
                      totals:
                        description: Results so far.
                        properties:
                          lost:
                            description: Number of bytes that are corrupted, and that no other replica could provide.
                            format: int64
                            minimum: 0.0
                            type: integer
                          read:
                            description: Number of bytes that were read.
                            format: int64
                            minimum: 0.0
                            type: integer
                          repaired:
                            description: Number of bytes that were repaired from another replica.
                            format: int64
                            minimum: 0.0
                            type: integer
                        type: object
                    required:
                    - id
                    type: object
                required:
                - checksums
                type: object
              minInSync:
                description: >-
                  The volume's `minInSync` according to the replica's label. It is reported while
                  the volume is in recovery hold.
                format: int32
                maximum: 20.0
                minimum: 1.0
                nullable: true
                type: integer
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              retainedBytes:
                description: |-
                  Bytes that deleted snapshots occupy on the replica, because several children still share their data. Includes the
                  snapshot that preserves the replica's earlier contents during a rebuild.
                format: int64
                minimum: 0.0
                type: integer
              rollback:
                description: >-
                  The latest rollback that was detected. It no longer matters once the replica
                  has been rebuilt.
                nullable: true
                properties:
                  confirmed:
                    description: The later checkpoint that had been confirmed on the replica.
                    properties:
                      epoch:
                        description: Epoch of the engine that wrote the checkpoint.
                        format: int64
                        maximum: 9007199254740991.0
                        minimum: 0.0
                        type: integer
                      sequence:
                        description: Number of the checkpoint within the epoch.
                        format: int64
                        maximum: 9007199254740991.0
                        minimum: 0.0
                        type: integer
                    required:
                    - epoch
                    - sequence
                    type: object
                  found:
                    description: The checkpoint in the replica's superblock; 0.0 if the superblock is missing.
                    properties:
                      epoch:
                        description: Epoch of the engine that wrote the checkpoint.
                        format: int64
                        maximum: 9007199254740991.0
                        minimum: 0.0
                        type: integer
                      sequence:
                        description: Number of the checkpoint within the epoch.
                        format: int64
                        maximum: 9007199254740991.0
                        minimum: 0.0
                        type: integer
                    required:
                    - epoch
                    - sequence
                    type: object
                required:
                - confirmed
                - found
                type: object
              size:
                description: >-
                  Capacity of the replica, in bytes, as last reported by its agent. 0 until the
                  first report.
                format: int64
                minimum: 0.0
                type: integer
              snapshots:
                additionalProperties:
                  description: State of a snapshot on one replica.
                  properties:
                    allocatedBytes:
                      default: 0
                      description: Data that the snapshot stores, in bytes. Its descendants can share it.
                      format: int64
                      minimum: 0.0
                      type: integer
                    copied:
                      description: |-
                        Whether the replica missed the snapshot and later received it in full from other replicas. If so, the snapshot
                        is valid on this replica even if the membership record does not list it.
                      type: boolean
                    deletionError:
                      description: Error of the last attempt to delete the snapshot from this replica.
                      type: string
                    droppable:
                      description: Whether the replica's disk can drop the snapshot.
                      type: boolean
                    freesBytes:
                      description: Space that deleting the snapshot would free, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    releasesBytes:
                      description: Promised space that deleting the snapshot would release at least, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    unrepaired:
                      description: >-
                        First ranges of the snapshot that this replica cannot read, and that another
                        replica may still provide.
                      items:
                        description: A range in which a replica's data was corrupted.
                        properties:
                          length:
                            description: Length of the range, in bytes.
                            format: int64
                            minimum: 0.0
                            type: integer
                          offset:
                            description: Offset of the range in the volume, in bytes.
                            format: int64
                            minimum: 0.0
                            type: integer
                          outcome:
                            description: Outcome of the repair.
                            enum:
                            - repaired
                            - lost
                            - undecided
                            - accepted
                            type: string
                          replica:
                            description: Name of the replica.
                            maxLength: 63
                            minLength: 1
                            type: string
                        required:
                        - length
                        - offset
                        - outcome
                        - replica
                        type: object
                      maxItems: 32
                      type: array
                  type: object
                description: |-
                  Snapshots found on the replica, by UUID, as last reported by its agent. The Snapshot objects determine which of
                  them are valid.
                maxProperties: 1024
                nullable: true
                type: object
              source:
                description: |-
                  UUID of the snapshot from which the replica was cloned, as reported by its agent. Empty if the replica is not a
                  clone or has not been created yet.
                maxLength: 36
                type: string
              unreadable:
                description: |-
                  Ranges that the replica has failed to read. Ranges of snapshots are `repaired` or `lost`, and are listed until the
                  agent restarts. Ranges of the current data are `undecided` until they are repaired or overwritten.
                items:
                  description: A range in which a replica's data was corrupted.
                  properties:
                    length:
                      description: Length of the range, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    offset:
                      description: Offset of the range in the volume, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    outcome:
                      description: Outcome of the repair.
                      enum:
                      - repaired
                      - lost
                      - undecided
                      - accepted
                      type: string
                    replica:
                      description: Name of the replica.
                      maxLength: 63
                      minLength: 1
                      type: string
                  required:
                  - length
                  - offset
                  - outcome
                  - replica
                  type: object
                maxItems: 32
                type: array
              volumeUUID:
                description: |-
                  UUID of the volume whose data the replica holds, according to the replica's label. It is reported while the volume
                  has no membership record.
                maxLength: 64
                type: string
            type: object
        required:
        - spec
        title: Replica
        type: object
    served: true
    storage: true
    subresources:
      status: {}
