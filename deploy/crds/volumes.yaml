apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: volumes.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Volume
    plural: volumes
    shortNames:
    - axv
    singular: volume
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.robustness
      name: Robustness
      type: string
    - description: Current size of the volume
      jsonPath: .status.display.size
      name: Size
      type: string
    - description: Space that one replica occupies, including snapshots
      jsonPath: .status.display.used
      name: Used
      type: string
    - jsonPath: .spec.numberOfReplicas
      name: Replicas
      type: integer
    - description: node on which the engine runs
      jsonPath: .status.currentNodeID
      name: Node
      type: string
    - description: Reason why a requested deletion has not finished
      jsonPath: .status.conditions[?(@.type=='DeletionBlocked')].reason
      name: Deletion
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A block device that is replicated across nodes.
        properties:
          spec:
            description: Desired state of the volume.
            properties:
              abandonSource:
                description: |-
                  Set this to the volume's UUID (`adoption.uuid`, `status.uuid` or else `metadata.uid`) to give up the source of a loading
                  volume. The load first copies all data that it can still read. The rest is lost and reads as zeroes. Any other value is
                  ignored, so that a copied manifest cannot affect another volume.
                maxLength: 64
                type: string
              adoption:
                description: >-
                  If set, the volume is created from data that already exists on disks, and never
                  starts empty. Immutable.
                nullable: true
                properties:
                  lvol:
                    description: >-
                      An unmanaged lvol that becomes the first replica instead. `size` is raised to
                      the size of the lvol.
                    nullable: true
                    properties:
                      disk:
                        description: Name of the disk on that node.
                        maxLength: 63
                        minLength: 1
                        type: string
                      name:
                        description: Name of the lvol.
                        maxLength: 63
                        minLength: 1
                        type: string
                      node:
                        description: Name of the node.
                        maxLength: 63
                        minLength: 1
                        type: string
                    required:
                    - disk
                    - name
                    - node
                    type: object
                  uuid:
                    description: |-
                      UUID of the volume as hosts see it. Orphans that record another UUID are left alone. Defaults to the UUID that the
                      replicas record, or else to the object's UID.
                    maxLength: 36
                    pattern: ^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$
                    type: string
                type: object
              allowedHosts:
                description: |-
                  NQNs of the hosts that are allowed to connect, in addition to those in the active attachment ticket. All other
                  hosts are denied.
                items:
                  maxLength: 223
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: set
              backingImage:
                description: >-
                  BackingImage whose contents the volume starts with. The replicas share one copy
                  of the image per disk. Immutable.
                maxLength: 40
                minLength: 1
                type: string
              checksums:
                default: true
                description: |-
                  Whether to store a checksum for every 4 KiB block, so that corrupted data is detected and repaired instead of
                  being returned. Defaults to true. `status.integrity.checksums` shows whether all replicas have them.
                type: boolean
              dataLocality:
                default: disabled
                description: >-
                  Policy for keeping a replica on the node that serves the volume. Defaults to
                  `disabled`.
                enum:
                - disabled
                - best-effort
                - strict-local
                type: string
              diskSelector:
                description: Tags that a disk must have to hold a replica. All of them must match.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              engineImage:
                description: |-
                  EngineImage for the volume's engine, which then runs in a dedicated process. If empty, the node's image is used.
                  An engine that already has a dedicated process is upgraded live.
                maxLength: 63
                type: string
              flatten:
                description: |-
                  Whether a linked clone copies the data that it shares with its source snapshot, which can then be deleted. The
                  volume can stay in use, and the `Flattened` condition shows the progress. Clearing the field stops the copying.
                type: boolean
              forceAbandon:
                description: >-
                  Whether `abandonSource` takes effect immediately. All data that is not copied
                  yet is lost, even if it is readable.
                type: boolean
              fromBackup:
                description: |-
                  Backup from which the volume is restored. Unless `instantRestore` is set, hosts cannot connect until the restore
                  is complete. Immutable.
                nullable: true
                properties:
                  backup:
                    description: Name of the backup in the store. If empty, the newest backup is used.
                    maxLength: 253
                    type: string
                  backupTarget:
                    default: default
                    description: Name of the BackupTarget. Defaults to `default`.
                    maxLength: 63
                    minLength: 1
                    type: string
                  id:
                    description: >-
                      ID of the backup, as in its `status.identity.id`. If set, another backup of the
                      same name is not restored.
                    maxLength: 64
                    type: string
                  volume:
                    description: Name of the volume in the store.
                    maxLength: 253
                    minLength: 1
                    type: string
                  volumeUID:
                    description: |-
                      UUID of the volume that was backed up, as in `status.identity.volumeUID` of its backups. If set, the backups of
                      other volumes of the same name are not restored.
                    maxLength: 64
                    type: string
                required:
                - volume
                type: object
              frontend:
                default: nvmf
                description: |-
                  Interface through which hosts access the volume. Defaults to `nvmf`. A change takes effect at the next
                  attachment.
                enum:
                - nvmf
                - rdma
                - nbd
                - ublk
                - vhost
                - none
                type: string
              hostSecrets:
                additionalProperties:
                  maxLength: 253
                  pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                  type: string
                description: |-
                  Maps the NQN of an allowed host to the name of the Secret with which it must authenticate. The Secret holds
                  `dhchapKey` and optionally `dhchapCtrlrKey` for DH-HMAC-CHAP, and `psk` for TLS. Changed keys apply to new
                  connections; existing connections are not affected.
                maxProperties: 64
                type: object
              importFrom:
                description: |-
                  NBD export or raw file that is copied in while hosts use the volume. `size` is raised to the size of the source.
                  Nothing may write to the source until `status.restore.phase` is `restored`. Change the field if the source has
                  moved. It cannot be added or removed.
                nullable: true
                properties:
                  acceptedFingerprint:
                    description: |-
                      Fingerprint of a source from which the load continues although it differs from the original one.
                      `status.restore.error` shows the value. If the source is another disk, the volume receives a mixture of both.
                    maxLength: 64
                    minLength: 1
                    type: string
                  nodeID:
                    description: >-
                      Node that has the file or the socket. The volume's engine runs on this node
                      while the volume is loading.
                    maxLength: 253
                    minLength: 1
                    type: string
                  url:
                    description: |-
                      Location of the raw data: `nbd://HOST[:PORT][/EXPORT]`, `nbd+unix:///[EXPORT]?socket=PATH`, `file:///PATH` for a file
                      or a block device, or `lvol:///PATH?name=LVOL` for an lvol on a disk of SPDK, Longhorn v2 or Mayastor. The directory
                      `import-sources` in the state directory of the node's agent must contain a symbolic link to the file, device or
                      socket, or to a directory above it. For a loopback address, it must contain the file `allow-local-addresses`.
                    maxLength: 1024
                    minLength: 1
                    type: string
                required:
                - url
                type: object
                x-kubernetes-validations:
                - message: >-
                    url must be nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH,
                    file:///PATH or lvol:///PATH?name=LVOL
                  rule: self.url.matches('^(nbd://[^/]|nbd[+]unix:///|file:///.|lvol:///.)')
                - message: nodeID must be set for a file or a Unix socket, and only for those
                  rule: self.url.matches('^nbd://') != has(self.nodeID)
              initialNode:
                description: >-
                  Node on which the replica of a `strict-local` volume is created. The CSI driver
                  sets it to the node of the pod.
                maxLength: 253
                type: string
              instantRestore:
                description: |-
                  Whether hosts can use the volume while `fromBackup` is copied in. The volume depends on the backup while
                  `status.restore.phase` is `loading`. Immutable.
                type: boolean
              isolation:
                description: Process in which a volume's engine runs.
                enum:
                - node
                - volume
                nullable: true
                type: string
              minInSync:
                default: 1
                description: |-
                  Minimum number of replicas that must have a write before it is acknowledged. If fewer are in sync, writes wait.
                  Defaults to 1. It can be lowered at any time, and raised up to the number of in-sync replicas.
                  `status.config.minInSync` is the value in effect.
                format: int32
                maximum: 20.0
                minimum: 1.0
                type: integer
              nodeID:
                description: |-
                  Node to which the volume should be attached, or empty if it should be detached. The attachment controller sets
                  this field from the tickets of the VolumeAttachment with the same name.
                maxLength: 253
                type: string
              nodeSelector:
                description: Tags that a node must have to hold a replica. All of them must match.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              numberOfReplicas:
                default: 3
                description: Number of replicas, 1 to 20. Defaults to 3.
                format: int32
                maximum: 20.0
                minimum: 1.0
                type: integer
              offlineReplicaRebuilding:
                description: |-
                  Whether missing replicas are rebuilt while the volume is detached. Defaults to the setting
                  `offline-replica-rebuilding`.
                nullable: true
                type: boolean
              qos:
                description: QoS limits on host I/O. A change takes effect immediately.
                properties:
                  burstSeconds:
                    description: >-
                      Seconds of unused I/O allowance that can accumulate and be spent in a burst
                      above the limits.
                    format: int32
                    maximum: 3600.0
                    minimum: 0.0
                    type: integer
                  iops:
                    description: Maximum combined read and write operations per second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  mibPerSecond:
                    description: Maximum combined read and write throughput, in MiB/s.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  readIops:
                    description: Maximum read operations per second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  readMibPerSecond:
                    description: Maximum read throughput, in MiB/s.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  writeIops:
                    description: Maximum write operations per second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  writeMibPerSecond:
                    description: Maximum write throughput, in MiB/s.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                type: object
              reactors:
                description: |-
                  Number of the data plane's reactors over which the volume's I/O is spread. More reactors raise the rate of hosts with
                  several queues, and add latency. A node with fewer reactors uses all that it has. Defaults to 1. A change takes effect at the
                  next attachment.
                format: int32
                maximum: 8.0
                minimum: 1.0
                type: integer
              recovery:
                description: |-
                  One-time request for a recovery operation on the membership record. The result appears in `status.recoveries`
                  with the same ID.
                nullable: true
                properties:
                  action:
                    description: Operation to perform.
                    enum:
                    - forceOpen
                    - recover
                    - purge
                    type: string
                  allowInconsistent:
                    description: >-
                      Whether `forceOpen` accepts a replica that an unfinished rebuild may have left
                      with a mixture of old and new data.
                    type: boolean
                  confirm:
                    description: Name of the volume, as confirmation that the requester accepts any data loss.
                    maxLength: 63
                    minLength: 1
                    type: string
                  id:
                    description: Unique ID of the request. Use a new ID for each request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  lost:
                    description: >-
                      Permanently lost or unusable replicas to exclude. Applies to `recover` and
                      `forceOpen`.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 40
                    type: array
                  notAfter:
                    description: Time after which the request is no longer executed.
                    format: date-time
                    type: string
                  replica:
                    description: Name of the target replica. Required for `forceOpen` and `purge`.
                    maxLength: 63
                    type: string
                  requestedBy:
                    description: Identity of the requester, which is recorded in the history.
                    maxLength: 256
                    minLength: 1
                    type: string
                required:
                - action
                - confirm
                - id
                - notAfter
                - requestedBy
                type: object
                x-kubernetes-validations:
                - message: replica must name the target of forceOpen or purge
                  rule: self.action == 'recover' || (has(self.replica) && self.replica != '')
              replicaAutoBalance:
                description: Policy for rebalancing the replicas of a healthy, attached volume.
                enum:
                - disabled
                - least-effort
                - best-effort
                nullable: true
                type: string
              replicaDiskSoftAntiAffinity:
                description: |-
                  Whether replicas may share a disk if no other disk is eligible. Defaults to the setting
                  `replica-disk-soft-anti-affinity`.
                nullable: true
                type: boolean
              replicaSoftAntiAffinity:
                default: false
                description: Whether replicas may share a node if no other node is eligible.
                type: boolean
              replicaZoneSoftAntiAffinity:
                description: |-
                  Whether replicas may share a zone if no other zone is eligible. Defaults to the setting
                  `replica-zone-soft-anti-affinity`.
                nullable: true
                type: boolean
              reservations:
                description: |-
                  Removed in version 0.3. A volume that still has this field set admits no NVMe host, because a host that a
                  reservation has fenced could write again. Set it to false, then detach the volume and attach it again.
                type: boolean
              restore:
                description: |-
                  One-time request to replace the contents of the detached volume with a backup. The result appears in
                  `status.restore` with the same ID. Removing the request cancels the restore and brings back the earlier contents.
                nullable: true
                properties:
                  droppable:
                    description: |-
                      Whether the restore point is droppable. It then reserves no space, but the earlier contents are lost if a disk needs their
                      space for a write.
                    type: boolean
                  from:
                    description: Backup to restore.
                    properties:
                      backup:
                        description: Name of the backup in the store. If empty, the newest backup is used.
                        maxLength: 253
                        type: string
                      backupTarget:
                        default: default
                        description: Name of the BackupTarget. Defaults to `default`.
                        maxLength: 63
                        minLength: 1
                        type: string
                      id:
                        description: >-
                          ID of the backup, as in its `status.identity.id`. If set, another backup of the
                          same name is not restored.
                        maxLength: 64
                        type: string
                      volume:
                        description: Name of the volume in the store.
                        maxLength: 253
                        minLength: 1
                        type: string
                      volumeUID:
                        description: |-
                          UUID of the volume that was backed up, as in `status.identity.volumeUID` of its backups. If set, the backups of
                          other volumes of the same name are not restored.
                        maxLength: 64
                        type: string
                    required:
                    - volume
                    type: object
                  id:
                    description: Unique ID of the request. Use a new ID for each request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  notAfter:
                    description: |-
                      Time after which the restore is no longer started. It is required, so that applying an old manifest cannot
                      overwrite the volume.
                    format: date-time
                    type: string
                required:
                - from
                - id
                - notAfter
                type: object
              revert:
                description: >-
                  One-time request to revert the volume to a snapshot. The result appears in
                  `status.revert` with the same ID.
                nullable: true
                properties:
                  id:
                    description: Unique ID of the request. Use a new ID for each request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  notAfter:
                    description: Time after which the revert is no longer started.
                    format: date-time
                    nullable: true
                    type: string
                  snapshot:
                    description: Name of the snapshot.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - id
                - snapshot
                type: object
              sectorSize:
                description: |-
                  Logical sector size that hosts see, in bytes: 512 or 4096. The physical sector size is always 4096. If it is omitted,
                  Addax sets it to the sector size of the source snapshot, backup, backing image or adopted data, to 512 for an
                  import, or else to 4096.
                  Immutable once it is set.
                enum:
                - 512
                - 4096
                format: int32
                minimum: 0.0
                type: integer
                x-kubernetes-validations:
                - message: "sectorSize cannot change: partition tables and file systems depend on it"
                  rule: self == oldSelf
              size:
                description: |-
                  Size of the volume: a whole number of `Mi`, `Gi` or `Ti`, such as `10Gi`, or a number of bytes. It must be a multiple of 1 MiB,
                  from 1 MiB to 64 TiB, and can only be increased. `status.config.size` is the current size, and the `Expanded` condition
                  explains a pending expansion.
                maximum: 70368744177664.0
                minimum: 1048576.0
                pattern: ^([0-9]{1,9}(Mi|Gi)|[0-9]{1,6}Ti)$
                x-kubernetes-int-or-string: true
                x-kubernetes-validations:
                - message: size must be a multiple of 1048576 bytes (1 MiB)
                  rule: self == string(self) || self % 1048576 == 0
                - message: size must be between 1Mi and 64Ti
                  rule: >-
                    self != string(self) || !isQuantity(self) ||
                    !quantity(self).isLessThan(quantity('1Mi')) && !quantity(self).isGreaterThan(quantity('64Ti'))
              snapshotMaxCount:
                description: Maximum number of snapshots. If 0, the setting `snapshot-max-count` applies.
                format: int32
                maximum: 500.0
                minimum: 0.0
                type: integer
              snapshotMaxSize:
                description: |-
                  Limit on the total size of the snapshots, in bytes or as a quantity such as `10Gi`. No snapshot is created once the limit is
                  reached. 0 means no limit.
                minimum: 0.0
                pattern: ^([0-9]{1,9}(Mi|Gi)|[0-9]{1,6}Ti)$
                x-kubernetes-int-or-string: true
              socketOwner:
                description: |-
                  Removed in version 0.3. The field is accepted so that stored objects stay readable, but no host can attach a volume
                  that sets it together with the frontend `nbd`.
                maxLength: 65
                type: string
              source:
                description: >-
                  Snapshot from which the volume is cloned. If unset, the volume starts empty.
                  Immutable.
                nullable: true
                properties:
                  full:
                    description: |-
                      Whether to create a full clone, which can be placed on any disks and does not depend on the snapshot. If false,
                      the first replicas are linked clones on the disks that hold the snapshot, and the snapshot cannot be deleted
                      until they are deleted or flattened.
                    type: boolean
                  snapshot:
                    description: |-
                      Name of a snapshot of another volume. The volume must be at least as large as the snapshot; the additional space
                      reads as zeroes.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - snapshot
                type: object
              spreadKey:
                description: |-
                  Position of a single-replica volume in a replicated workload, as `GROUP/MEMBER`. The replica avoids the nodes of the group's
                  other members, and prefers those of its own. The CSI driver sets it for the claims of a StatefulSet.
                maxLength: 320
                pattern: ^(.+/[^/]+)?$
                type: string
              standby:
                description: Mode of a standby volume.
                enum:
                - follow
                - activate
                - forceActivate
                nullable: true
                type: string
              standbySource:
                description: |-
                  The volume whose backups a standby volume applies, among the volumes that have had the name `fromBackup.volume`.
                  The backup controller sets it before the first backup is applied. Change it to follow another volume.
                nullable: true
                properties:
                  discardedBackupID:
                    description: |-
                      ID of an applied backup that an older backup of the same volume may replace, for example after the source volume
                      was rolled back. See `status.restore.restored.id`.
                    maxLength: 64
                    type: string
                  ignoredVolumeUIDs:
                    description: UUIDs of other volumes of the same name, whose backups are ignored.
                    items:
                      maxLength: 64
                      minLength: 1
                      type: string
                    maxItems: 64
                    type: array
                  volumeUID:
                    description: UUID of the volume, as in `status.identity.volumeUID` of its backups.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - volumeUID
                type: object
              trashRetentionSeconds:
                description: |-
                  Time in seconds for which the volume stays in the trash after its deletion. If 0, a deletion erases it at once.
                  Defaults to the setting `trash-retention-seconds`.
                format: int32
                maximum: 31536000.0
                minimum: 0.0
                nullable: true
                type: integer
              trim:
                description: |-
                  Set this to a new value to trim the volume's mounted file systems once. The result appears in `status.trim` with
                  this value as its ID.
                maxLength: 64
                type: string
              verify:
                description: |-
                  One-time request to verify all replicas against their checksums. The result appears in `status.integrity.verify`
                  with the same ID.
                nullable: true
                properties:
                  bytesPerSecond:
                    description: >-
                      Rate limit, in bytes of the volume per second. With 0, the rate adapts to keep
                      the impact on host I/O low.
                    format: int64
                    minimum: 0.0
                    type: integer
                  id:
                    description: Unique ID of the request. Use a new ID for each request.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - id
                type: object
              writeThrough:
                default: false
                description: |-
                  Whether every write is durable on all replicas before it is acknowledged, even on disks with volatile caches.
                  Hosts can then resume I/O after all replicas have lost power. Immutable.
                type: boolean
                x-kubernetes-validations:
                - message: "writeThrough cannot change: hosts rely on it for the durability of earlier writes"
                  rule: self == oldSelf
              zone:
                description: >-
                  Zone that a node must be in to receive a replica. If empty, all zones are
                  eligible. A change moves no replica.
                maxLength: 63
                type: string
            required:
            - size
            type: object
            x-kubernetes-validations:
            - message: minInSync must not be above numberOfReplicas
              rule: self.minInSync <= self.numberOfReplicas
            - message: "engineImage requires a dedicated process: isolation cannot be node"
              rule: "!has(self.engineImage) || self.engineImage == '' || !has(self.isolation) || self.isolation == 'volume'"
            - message: "hostSecrets needs frontend: nvmf or rdma; access to a node-local frontend is controlled by file permissions"
              rule: self.frontend in ['nvmf', 'rdma', 'none'] || !has(self.hostSecrets)
            - message: "dataLocality strict-local needs numberOfReplicas: 1"
              rule: self.dataLocality != 'strict-local' || self.numberOfReplicas == 1
            - message: source cannot change after the volume is created
              rule: >-
                has(self.source) == has(oldSelf.source) && (!has(self.source) ||
                self.source.snapshot == oldSelf.source.snapshot && has(self.source.full) ==
                has(oldSelf.source.full))
            - message: >-
                fromBackup cannot be added, changed or removed; use restore to restore an
                existing volume
              rule: >-
                has(self.fromBackup) == has(oldSelf.fromBackup) && (!has(self.fromBackup) ||
                self.fromBackup == oldSelf.fromBackup)
            - message: fromBackup and source cannot both be set
              rule: "!has(self.fromBackup) || !has(self.source) || has(self.adoption)"
            - message: backingImage cannot be added, changed or removed
              rule: >-
                has(self.backingImage) == has(oldSelf.backingImage) && (!has(self.backingImage)
                || self.backingImage == oldSelf.backingImage)
            - message: >-
                backingImage and source cannot both be set; a clone already has the contents of
                its source's image
              rule: "!has(self.backingImage) || !has(self.source)"
            - message: >-
                a volume with a backing image cannot be flattened, because its rebuilds and
                backups rely on the image; create an independent volume with `addax volume clone
                --full`
              rule: "!has(self.flatten) || !self.flatten || !has(self.backingImage) || self.backingImage == ''"
            - message: sectorSize cannot be removed once it is set
              rule: "!has(oldSelf.sectorSize) || has(self.sectorSize)"
            - message: instantRestore cannot change after the volume is created
              rule: >-
                (has(self.instantRestore) && self.instantRestore) ==
                (has(oldSelf.instantRestore) && oldSelf.instantRestore)
            - message: instantRestore requires fromBackup
              rule: "!has(self.instantRestore) || !self.instantRestore || has(self.fromBackup)"
            - message: instantRestore and standby cannot both be set; a standby volume admits no hosts
              rule: "!has(self.instantRestore) || !self.instantRestore || !has(self.standby)"
            - message: importFrom cannot be added or removed
              rule: has(self.importFrom) == has(oldSelf.importFrom)
            - message: importFrom cannot be combined with fromBackup, source or backingImage
              rule: "!has(self.importFrom) || !(has(self.fromBackup) || has(self.source) || has(self.backingImage))"
            - message: standby requires fromBackup
              rule: "!has(self.standby) || has(self.fromBackup)"
            - message: standby cannot be added or removed; set it to activate to use the volume
              rule: has(self.standby) == has(oldSelf.standby)
            - message: adoption cannot be added, changed or removed
              rule: >-
                has(self.adoption) == has(oldSelf.adoption) && (!has(self.adoption) ||
                self.adoption == oldSelf.adoption)
          status:
            description: Observed state of the volume.
            nullable: true
            properties:
              attachedWith:
                description: >-
                  Settings of the current attachment. A move or a failover keeps them, even if
                  the spec has changed.
                nullable: true
                properties:
                  frontend:
                    default: nvmf
                    description: Interface through which the hosts access the volume.
                    enum:
                    - nvmf
                    - rdma
                    - nbd
                    - ublk
                    - vhost
                    - none
                    type: string
                  reservations:
                    description: Whether the volume was attached with the NVMe reservations of version 0.2.
                    type: boolean
                  tickets:
                    description: >-
                      Names of the tickets that were served with these settings. The settings apply
                      until all of them are removed.
                    items:
                      type: string
                    type: array
                type: object
              backupJobs:
                description: >-
                  Recurring jobs that back up the volume on a schedule. Suspended jobs are not
                  listed.
                items:
                  maxLength: 63
                  type: string
                maxItems: 64
                type: array
              conditions:
                description: Conditions of the volume.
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
              config:
                description: |-
                  Membership record, which lists the replicas that have every acknowledged write. Only the agent on the engine's
                  node changes it or, while there is no engine, the agent that executes `spec.recovery`.
                nullable: true
                properties:
                  checkpoints:
                    additionalProperties:
                      description: >-
                        A position in the history of a volume, which every replica stores in its
                        superblock.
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
                    description: |-
                      The latest checkpoint that is confirmed durable on each in-sync replica, by replica name. A replica that is found behind
                      its entry was rolled back. Refreshed every 5 seconds while the volume is being written.
                    maxProperties: 20
                    type: object
                  clean:
                    description: >-
                      Whether the last engine closed the volume cleanly, so that all in-sync replicas
                      are identical.
                    type: boolean
                  configNumber:
                    description: >-
                      Configuration number, which increases with every change of `inSync` or
                      `rebuilding`.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 1.0
                    type: integer
                  engineIncarnation:
                    default: ""
                    description: >-
                      Incarnation ID of the engine that started this epoch. Empty until the volume is
                      first opened.
                    maxLength: 64
                    type: string
                  epoch:
                    description: >-
                      Epoch, which increases each time an engine opens the volume. 0 until the volume
                      is first opened.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  inSync:
                    description: Replicas that have every acknowledged write. Never empty.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 20
                    minItems: 1
                    type: array
                  lineage:
                    description: >-
                      Identifier of the volume's history. A forced open or a recovery starts a new
                      lineage.
                    maxLength: 64
                    minLength: 1
                    type: string
                  minInSync:
                    description: Minimum number of in-sync replicas required to acknowledge a write.
                    format: int32
                    maximum: 20.0
                    minimum: 1.0
                    type: integer
                  rebuilding:
                    default: []
                    description: The replicas that are being rebuilt.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 20
                    type: array
                  size:
                    description: Size of the volume on every in-sync replica, in bytes.
                    format: int64
                    minimum: 1048576.0
                    type: integer
                  snapshots:
                    description: Recorded state of the volume's snapshot tree.
                    properties:
                      head:
                        description: |-
                          UUID of the head that the last revert created. Empty if the volume was never reverted. A replica with a
                          different head does not hold the volume's current data.
                        maxLength: 63
                        type: string
                      headParent:
                        description: UUID of the snapshot to which the volume was last reverted.
                        maxLength: 63
                        type: string
                      last:
                        default: ""
                        description: UUID of the latest snapshot.
                        maxLength: 63
                        type: string
                      replicas:
                        default: []
                        description: Replicas that hold the latest snapshot.
                        items:
                          maxLength: 63
                          minLength: 1
                          type: string
                        maxItems: 20
                        type: array
                      version:
                        default: 0
                        description: >-
                          Version of the snapshot tree, which increases with every snapshot and every
                          revert.
                        format: int64
                        maximum: 9007199254740991.0
                        minimum: 0.0
                        type: integer
                    type: object
                required:
                - configNumber
                - epoch
                - inSync
                - lineage
                - minInSync
                - size
                type: object
                x-kubernetes-validations:
                - message: epoch must not decrease
                  rule: self.epoch >= oldSelf.epoch
                - message: configNumber must not decrease
                  rule: self.configNumber >= oldSelf.configNumber
                - message: the recorded size must not decrease
                  rule: self.size >= oldSelf.size
                - message: engineIncarnation changes only with a higher epoch
                  rule: >-
                    self.engineIncarnation == oldSelf.engineIncarnation || self.epoch >
                    oldSelf.epoch
                - message: a change of inSync or rebuilding must raise configNumber
                  rule: >-
                    (self.inSync == oldSelf.inSync && self.rebuilding == oldSelf.rebuilding) ||
                    self.configNumber > oldSelf.configNumber
                - message: >-
                    only a replica that was in sync or was being rebuilt can be in sync next,
                    unless lineage changes
                  rule: >-
                    self.lineage != oldSelf.lineage || self.inSync.all(r, r in oldSelf.inSync || r
                    in oldSelf.rebuilding)
                - message: a replica is either in sync or being rebuilt
                  rule: self.inSync.all(r, !(r in self.rebuilding))
              connectedHosts:
                description: |-
                  NQNs of the hosts that are connected. The client of a node-local frontend appears as
                  `nqn.2026-11.io.addax:host:local`.
                items:
                  type: string
                type: array
              currentNodeID:
                description: Node on which the engine runs, or last ran if the volume is not yet detached.
                type: string
              deletedSnapshots:
                additionalProperties:
                  description: What a volume remembers of a deleted snapshot.
                  properties:
                    head:
                      description: >-
                        UUID of the volume's head when the snapshot was taken. Empty if the volume had
                        never been reverted.
                      maxLength: 63
                      type: string
                    parent:
                      description: UUID of the nearest ancestor that has not been deleted. Empty if there is none.
                      maxLength: 36
                      type: string
                    pending:
                      description: Whether a replica that was unavailable has yet to delete the snapshot.
                      type: boolean
                    treeVersion:
                      default: 0
                      description: First version of the volume's snapshot tree that contained the snapshot.
                      format: int64
                      maximum: 9007199254740991.0
                      minimum: 0.0
                      type: integer
                  type: object
                description: >-
                  Deleted snapshots, by UUID, that an unavailable replica still holds or that the
                  volume was once reverted to.
                maxProperties: 512
                type: object
              display:
                description: >-
                  Rounded sizes for the columns of `kubectl get`. Programs should read
                  `config.size` and `usedBytes` instead.
                nullable: true
                properties:
                  size:
                    description: Current size of the volume, such as `10Gi`.
                    type: string
                  used:
                    description: Space that one replica occupies, such as `1.5Gi`.
                    type: string
                required:
                - size
                - used
                type: object
              endpoint:
                description: Endpoint to which hosts connect. Set only while the volume is attached.
                nullable: true
                properties:
                  nqn:
                    description: NVMe qualified name of the volume's subsystem.
                    type: string
                  path:
                    description: |-
                      Location of a node-local frontend: the URI for `nbd`, or the device for `ublk`. If it is set,
                      `nqn`, `traddr` and `trsvcid` are unset.
                    type: string
                  traddr:
                    description: IP address of the listener.
                    type: string
                  transport:
                    description: Transport of the listener. Defaults to `tcp`.
                    enum:
                    - tcp
                    - rdma
                    type: string
                  trsvcid:
                    description: Port of the listener.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    type: integer
                  uuid:
                    description: UUID of the volume's namespace. It is stable across attachments.
                    type: string
                required:
                - uuid
                type: object
              facts:
                description: |-
                  Copy of the facts that the replicas store, such as whether a host was ever admitted. Absent until the volume is
                  first opened.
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
              healthyReplicas:
                description: |-
                  Number of healthy in-sync replicas, from which `robustness` is derived. Replicas that share a node, zone or disk against
                  the volume's anti-affinity count as one. Absent while the volume is being created or is in recovery hold.
                format: int32
                minimum: 0.0
                nullable: true
                type: integer
              idleAfterEpoch:
                description: >-
                  An epoch after which no engine has admitted hosts; absent if the volume was
                  last attached for hosts.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                nullable: true
                type: integer
              inUse:
                description: |-
                  Whether a host's attachment is requested or open. Once the volume has been deleted, the field stays set after a detachment,
                  and no data is erased until the deletion is confirmed.
                type: boolean
              integrity:
                description: Data integrity status of the replicas.
                nullable: true
                properties:
                  checksums:
                    default: false
                    description: Whether all in-sync replicas have checksums, and verify them on every read.
                    type: boolean
                  corruptions:
                    description: Corrupted ranges that reads or verifications have detected, oldest first.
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
                  repairAttempts:
                    description: >-
                      Ranges that replicas cannot read, and for which a verification has already been
                      started.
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
                  verify:
                    description: Status of the current or most recent verification.
                    nullable: true
                    properties:
                      bytesPerSecond:
                        description: >-
                          Rate limit, in bytes per second. With 0, the rate adapts to keep the impact on
                          host I/O low.
                        format: int64
                        minimum: 0.0
                        type: integer
                      endedAt:
                        description: Time at which the verification ended.
                        format: date-time
                        nullable: true
                        type: string
                      id:
                        description: ID of the request, or a generated ID for a scheduled verification.
                        maxLength: 64
                        minLength: 1
                        type: string
                      lost:
                        description: >-
                          Number of bytes that are corrupted on all replicas. Reads of them fail until
                          they are overwritten.
                        format: int64
                        minimum: 0.0
                        type: integer
                      message:
                        description: Reason why the verification is waiting or was rejected.
                        maxLength: 2048
                        type: string
                      phase:
                        description: Phase of the verification.
                        enum:
                        - verifying
                        - verified
                        type: string
                      position:
                        description: Number of bytes verified so far, from the start of the volume.
                        format: int64
                        minimum: 0.0
                        type: integer
                      repaired:
                        description: Number of bytes that were repaired on a replica.
                        format: int64
                        minimum: 0.0
                        type: integer
                      snapshots:
                        description: Results for the snapshots, which are verified before the current data.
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
                      startedAt:
                        description: Time at which the verification started or was rejected.
                        format: date-time
                        nullable: true
                        type: string
                      undecided:
                        description: |-
                          Number of bytes that differ between replicas and were not repaired, because the correct data cannot be
                          determined or a replica has no space for it.
                        format: int64
                        minimum: 0.0
                        type: integer
                    required:
                    - id
                    - phase
                    type: object
                  withoutChecksums:
                    description: >-
                      In-sync replicas that lack the requested checksums. The condition
                      `ChecksumsMissing` gives the reasons.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 20
                    type: array
                type: object
              kubernetes:
                description: Kubernetes objects that use the volume.
                nullable: true
                properties:
                  persistentVolume:
                    description: Name of the PersistentVolume.
                    type: string
                  persistentVolumeClaim:
                    description: The PersistentVolumeClaim, as `namespace/name`.
                    type: string
                  pods:
                    description: >-
                      Pods that use the PersistentVolumeClaim on the node to which the volume is
                      attached.
                    items:
                      type: string
                    maxItems: 32
                    type: array
                type: object
              lastBackup:
                description: Results of the most recent backups.
                nullable: true
                properties:
                  at:
                    description: Time of the data in that backup.
                    format: date-time
                    nullable: true
                    type: string
                  error:
                    description: >-
                      Error of a later backup that failed or is being retried. The next completed
                      backup clears it.
                    type: string
                  name:
                    description: Name of the newest completed Backup.
                    type: string
                  targets:
                    additionalProperties:
                      description: >-
                        Time is a wrapper around time.Time which supports correct marshaling to YAML
                        and JSON.  Wrappers are provided for many of the factory methods that the time
                        package offers.
                      format: date-time
                      type: string
                    description: Time of the data in the newest completed backup in each BackupTarget.
                    type: object
                type: object
              lastClaim:
                description: The PersistentVolumeClaim that is bound to the volume, or that was bound last.
                nullable: true
                properties:
                  jobLabels:
                    additionalProperties:
                      type: string
                    description: >-
                      Labels of the claim that select recurring jobs. A label of the Volume overrides
                      the one with the same key.
                    maxProperties: 64
                    type: object
                  name:
                    description: The claim, as `namespace/name`.
                    type: string
                  spec:
                    default: {}
                    description: >-
                      Properties of its PersistentVolume. Backups record them, so that a restored
                      claim can have the same ones.
                    properties:
                      accessModes:
                        description: Access modes.
                        items:
                          type: string
                        maxItems: 8
                        type: array
                      encrypted:
                        description: Whether the node of the pod encrypts the data.
                        type: boolean
                      fsType:
                        description: File system, if the PersistentVolume names one.
                        type: string
                      storageClassName:
                        description: Name of the StorageClass.
                        type: string
                      volumeMode:
                        description: "Volume mode: `Filesystem` or `Block`."
                        type: string
                    type: object
                required:
                - name
                type: object
              maintenance:
                description: |-
                  Whether the volume is attached only for maintenance: a snapshot, an expansion, a revert, a rebuild or an eviction. No host
                  can connect, and a request to attach the volume takes precedence.
                type: boolean
              nextControllerIdRange:
                description: Index of the controller ID range that the next new path gets.
                format: int32
                maximum: 62.0
                minimum: 0.0
                type: integer
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              pathWithdrawal:
                description: >-
                  Set during the last step of an expansion, in which no node offers a standby
                  path.
                nullable: true
                properties:
                  epoch:
                    description: Epoch of the engine that performs the expansion.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  generation:
                    description: Generation of the Volume that requests the expansion.
                    format: int64
                    type: integer
                required:
                - epoch
                - generation
                type: object
              paths:
                description: >-
                  The active path and the standby paths of a volume that is attached with
                  failover, ordered by node.
                items:
                  description: A node through which hosts reach a volume, now or after a move or failover.
                  properties:
                    controllerIdRange:
                      description: Index of the range from which the standby path assigns controller IDs.
                      format: int32
                      maximum: 62.0
                      minimum: 0.0
                      type: integer
                    listener:
                      description: Addresses of the path. Discovery lists the path only while they are set.
                      nullable: true
                      properties:
                        discoveryPort:
                          description: Port of the discovery service.
                          format: int32
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                        traddr:
                          description: IP address.
                          type: string
                        trsvcid:
                          description: Port of the volume's subsystem.
                          format: int32
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                      required:
                      - discoveryPort
                      - traddr
                      - trsvcid
                      type: object
                    message:
                      description: Why the path is unavailable.
                      type: string
                    node:
                      description: Name of the node.
                      type: string
                    state:
                      default: unavailable
                      description: State of the path.
                      enum:
                      - unavailable
                      - standby
                      - active
                      type: string
                  required:
                  - node
                  type: object
                type: array
              previousReverts:
                description: |-
                  IDs of up to 100 earlier revert requests. A request that reuses one is rejected, so that applying an old
                  manifest does not repeat a revert.
                items:
                  type: string
                maxItems: 100
                type: array
              quarantined:
                description: >-
                  Quarantined replicas. They are neither used nor deleted until an operator
                  purges them.
                items:
                  description: >-
                    A quarantined replica. It is neither used nor deleted until an operator purges
                    it.
                  properties:
                    at:
                      description: Time at which the replica was quarantined.
                      format: date-time
                      type: string
                    by:
                      description: ID of the request that quarantined the replica.
                      maxLength: 64
                      minLength: 1
                      type: string
                    purging:
                      description: Whether an operator has requested its deletion.
                      type: boolean
                    replica:
                      description: Name of the replica.
                      maxLength: 63
                      minLength: 1
                      type: string
                  required:
                  - at
                  - by
                  - replica
                  type: object
                maxItems: 40
                type: array
              rebuildFailures:
                description: Latest failed rebuild on each disk, oldest first.
                items:
                  description: >-
                    A failed rebuild, or a replica that ran out of space. The entry outlives the
                    replica and delays the next rebuild on the disk.
                  properties:
                    at:
                      description: Time of the failure.
                      format: date-time
                      type: string
                    cause:
                      description: Cause of the failure.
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
                    count:
                      description: Number of consecutive failures on the disk.
                      format: int32
                      minimum: 0.0
                      type: integer
                    diskID:
                      description: Disk of the replica.
                      maxLength: 253
                      type: string
                    nodeID:
                      description: Node of the replica.
                      maxLength: 253
                      type: string
                    replica:
                      description: Name of the replica.
                      maxLength: 63
                      type: string
                  required:
                  - at
                  - cause
                  - count
                  - diskID
                  - nodeID
                  - replica
                  type: object
                maxItems: 8
                type: array
              recoveries:
                description: History of recovery operations, oldest first.
                items:
                  description: History entry of one recovery request.
                  properties:
                    action:
                      description: Requested operation.
                      enum:
                      - forceOpen
                      - recover
                      - purge
                      type: string
                    at:
                      description: Time at which the request was executed or rejected.
                      format: date-time
                      type: string
                    eventEmitted:
                      description: Whether an event has been emitted for this entry.
                      type: boolean
                    from:
                      description: >-
                        Membership record before the operation. Unset if there was none or nothing was
                        changed.
                      nullable: true
                      properties:
                        configNumber:
                          description: Configuration number of the record.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        epoch:
                          description: Epoch of the record.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        inSync:
                          description: Names of the in-sync replicas.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                        lineage:
                          description: Lineage of the record.
                          maxLength: 64
                          type: string
                        rebuilding:
                          description: Names of the replicas that were being rebuilt.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                      required:
                      - configNumber
                      - epoch
                      - inSync
                      - lineage
                      type: object
                    id:
                      description: ID of the request.
                      maxLength: 64
                      minLength: 1
                      type: string
                    message:
                      description: Description of what was done, or the reason for the rejection.
                      maxLength: 2048
                      type: string
                    outcome:
                      description: Outcome of the request.
                      enum:
                      - done
                      - rejected
                      type: string
                    point:
                      description: >-
                        Point in the volume's history to which a forced open has returned. Unset if no
                        write was lost.
                      nullable: true
                      properties:
                        epoch:
                          description: Last epoch in which the replica was in sync.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        latestTreeVersion:
                          description: Version of the snapshot tree that the volume had reached.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        sourceID:
                          description: >-
                            ID of the backup or import that the replica had just restored or loaded, in
                            whole or in part.
                          type: string
                        treeVersion:
                          description: Last version of the snapshot tree that the replica had.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                      required:
                      - epoch
                      - latestTreeVersion
                      - treeVersion
                      type: object
                    quarantined:
                      description: Replicas that were quarantined or purged.
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 40
                      type: array
                    requestedBy:
                      description: Identity of the requester.
                      maxLength: 256
                      minLength: 1
                      type: string
                    to:
                      description: Membership record after the operation.
                      nullable: true
                      properties:
                        configNumber:
                          description: Configuration number of the record.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        epoch:
                          description: Epoch of the record.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        inSync:
                          description: Names of the in-sync replicas.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                        lineage:
                          description: Lineage of the record.
                          maxLength: 64
                          type: string
                        rebuilding:
                          description: Names of the replicas that were being rebuilt.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                      required:
                      - configNumber
                      - epoch
                      - inSync
                      - lineage
                      type: object
                  required:
                  - action
                  - at
                  - id
                  - message
                  - outcome
                  - requestedBy
                  type: object
                maxItems: 32
                type: array
              recoveryGeneration:
                description: >-
                  Value of the setting `recovery-generation` when the membership record was last
                  checked against all replicas.
                format: int32
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              recurringJobs:
                additionalProperties:
                  description: Progress of a recurring job on one volume.
                  properties:
                    backup:
                      description: Name of the backup that the run creates.
                      maxLength: 63
                      type: string
                    displacedSnapshot:
                      description: >-
                        Name of the snapshot that the run deletes ahead of the retention policy, to
                        make space for its own.
                      maxLength: 253
                      type: string
                    job:
                      description: "`metadata.uid` of the job. A recreated job with the same name starts again from its first run."
                      maxLength: 64
                      type: string
                    message:
                      description: Reason why the run was skipped or failed.
                      type: string
                    obstacle:
                      description: Reason why the run is not progressing. Other volumes do not wait for such a run.
                      type: string
                    phase:
                      description: Phase of the run.
                      enum:
                      - running
                      - done
                      - skipped
                      - failed
                      type: string
                    run:
                      description: Number of the latest run that started on this volume.
                      format: int32
                      maximum: 2000000000.0
                      minimum: 0.0
                      type: integer
                    since:
                      description: Time at which the run entered this phase.
                      format: date-time
                      nullable: true
                      type: string
                    snapshot:
                      description: Name of the snapshot that the run creates.
                      maxLength: 63
                      type: string
                  required:
                  - job
                  - phase
                  - run
                  type: object
                description: Latest run of each recurring job, by job name.
                maxProperties: 64
                type: object
              reservations:
                description: >-
                  NVMe reservation state of version 0.2. Agents of that version need it to keep
                  hosts fenced until they are upgraded.
                nullable: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              restore:
                description: Status of the current or most recent restore from a backup.
                nullable: true
                properties:
                  abandonedBytes:
                    description: |-
                      Upper bound of the bytes that read as zeroes, because `spec.abandonSource` gave up the source before they were
                      copied.
                    format: int64
                    type: integer
                  abandonment:
                    description: Progress of the request in `spec.abandonSource`, while the volume is loading.
                    nullable: true
                    properties:
                      confirmed:
                        description: >-
                          Whether the source is no longer read, and the remaining data is being replaced
                          with zeroes.
                        type: boolean
                      copiedAt:
                        description: Time at which the load last copied data after the request.
                        format: date-time
                        nullable: true
                        type: string
                      requestedAt:
                        description: Time at which the backup controller received the request.
                        format: date-time
                        type: string
                      stalledSince:
                        description: Time since which the load has been unable to read any of the remaining data.
                        format: date-time
                        nullable: true
                        type: string
                    required:
                    - requestedAt
                    type: object
                  accepted:
                    description: |-
                      Point in the volume's history at which the request in `spec.restore` was accepted. The request is void once a
                      host has been admitted later.
                    nullable: true
                    properties:
                      epoch:
                        description: Epoch of the membership record when the request was accepted.
                        format: int64
                        minimum: 0.0
                        type: integer
                      lineage:
                        description: Lineage of the membership record when the request was accepted.
                        type: string
                      request:
                        description: >-
                          The request, as `revert/ID` or `restore/ID`. Empty for the restore that
                          `spec.fromBackup` requests.
                        type: string
                    type: object
                  backup:
                    description: Name in the store of the backup that is being applied.
                    type: string
                  backupID:
                    description: ID of that backup.
                    type: string
                  downloadedBytes:
                    description: Compressed bytes that were downloaded for that backup.
                    format: int64
                    type: integer
                  error:
                    description: Reason why the restore is delayed or failed.
                    type: string
                  failedRanges:
                    description: >-
                      Up to 16 ranges that are missing or corrupt in the source of a loading volume.
                      Reads of them fail.
                    items:
                      description: A range of a volume.
                      properties:
                        length:
                          description: Length in bytes.
                          format: int64
                          type: integer
                        offset:
                          description: Offset of the first byte.
                          format: int64
                          type: integer
                      required:
                      - length
                      - offset
                      type: object
                    maxItems: 16
                    type: array
                  id:
                    description: >-
                      ID of the request in `spec.restore`. Empty for the restore that
                      `spec.fromBackup` requests.
                    type: string
                  incomplete:
                    description: Whether the volume may hold a mixture of old and new data.
                    type: boolean
                  initialized:
                    description: >-
                      Whether the restore or import with which the volume was created has ended
                      successfully, or may no longer write.
                    type: boolean
                  maxAgeSeconds:
                    description: |-
                      Age of that data at which a standby volume counts as behind, in seconds. It is derived from the intervals
                      between the source's backups.
                    format: int64
                    nullable: true
                    type: integer
                  phase:
                    default: restoring
                    description: Phase of the restore.
                    enum:
                    - restoring
                    - loading
                    - standby
                    - restored
                    - failed
                    type: string
                  progress:
                    default: 0
                    description: Progress of that backup in percent.
                    format: int32
                    minimum: 0.0
                    type: integer
                  remainingBytes:
                    description: Bytes of the source that a loading volume has not copied yet.
                    format: int64
                    type: integer
                  restored:
                    description: >-
                      Identity of the last backup that was applied completely. The volume's own
                      backups record it as their ancestor.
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
                  restoredAt:
                    description: Time of the data in that backup.
                    format: date-time
                    nullable: true
                    type: string
                  restoredBackup:
                    description: Name in the store of the last backup that was applied completely.
                    type: string
                  restoredHead:
                    description: |-
                      UUID of the head into which that backup was restored in place, or an empty string for the volume's first head.
                      Unset if the volume was created from the backup.
                    nullable: true
                    type: string
                  restoredSequence:
                    description: Sequence number that the volume's own history had reached at that time.
                    format: int64
                    type: integer
                  rivalVolumeUIDs:
                    description: |-
                      UUIDs of other volumes of the same name whose backups have stopped a standby volume. It continues once
                      `spec.standbySource` follows or ignores each of them.
                    items:
                      type: string
                    type: array
                  settledEpoch:
                    description: Epoch in which a restore was last completed or undone.
                    format: int64
                    minimum: 0.0
                    type: integer
                  snapshot:
                    description: Name of the snapshot that holds the volume's last complete contents.
                    type: string
                type: object
              restoreRedundancy:
                description: |-
                  Whether the volume had all its replicas in sync before maintenance began. Replicas that maintenance left behind are then
                  rebuilt even if offline rebuilding is disabled.
                type: boolean
              retainedBytes:
                description: |-
                  Bytes of `usedBytes` that belong to deleted snapshots with several children, as after a revert. A replica frees
                  such a snapshot when only one of its children remains.
                format: int64
                minimum: 0.0
                type: integer
              revert:
                description: Status of the current or most recent revert.
                nullable: true
                properties:
                  accepted:
                    description: |-
                      Point in the volume's history at which the request was accepted. The request is void once a host has been
                      admitted later.
                    nullable: true
                    properties:
                      epoch:
                        description: Epoch of the membership record when the request was accepted.
                        format: int64
                        minimum: 0.0
                        type: integer
                      lineage:
                        description: Lineage of the membership record when the request was accepted.
                        type: string
                      request:
                        description: >-
                          The request, as `revert/ID` or `restore/ID`. Empty for the restore that
                          `spec.fromBackup` requests.
                        type: string
                    type: object
                  attempts:
                    description: Number of attempts that have been started.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  endedAt:
                    description: Time at which the revert ended.
                    format: date-time
                    nullable: true
                    type: string
                  epoch:
                    description: >-
                      Epoch of the engine that received the latest attempt. The reverted volume is
                      open only once the epoch is higher.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  head:
                    description: |-
                      UUID of the head that the latest attempt creates, unique per attempt. The volume is reverted once the membership
                      record names this head.
                    maxLength: 36
                    type: string
                  id:
                    description: ID of the request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  message:
                    description: Reason why the revert is waiting, was rejected or failed.
                    maxLength: 2048
                    type: string
                  phase:
                    description: Phase of the revert.
                    enum:
                    - reverting
                    - reverted
                    - rejected
                    - failed
                    type: string
                  retryAt:
                    description: Earliest time of the next attempt.
                    format: date-time
                    nullable: true
                    type: string
                  snapshot:
                    description: Name of the snapshot.
                    maxLength: 63
                    minLength: 1
                    type: string
                  snapshotUuid:
                    description: UUID of the snapshot.
                    maxLength: 36
                    type: string
                  startedAt:
                    description: Time at which the revert started or was rejected.
                    format: date-time
                    nullable: true
                    type: string
                required:
                - id
                - phase
                - snapshot
                type: object
                x-kubernetes-validations:
                - message: a revert that is in progress cannot be replaced
                  rule: oldSelf.phase != 'reverting' || self.id == oldSelf.id
              robustness:
                default: unknown
                description: Health of the volume's replicas.
                enum:
                - healthy
                - degraded
                - faulted
                - unknown
                type: string
              selectsBackupJob:
                description: |-
                  Whether the labels of the volume or its PersistentVolumeClaim select a backup job. Otherwise, the backup jobs of the group
                  `default` apply.
                type: boolean
              staleRecord:
                description: |-
                  Whether an engine found that the membership record is older than the metadata on a replica. A recovery clears
                  this flag.
                type: boolean
              state:
                default: creating
                description: Lifecycle state of the volume.
                enum:
                - creating
                - detached
                - attaching
                - attached
                - detaching
                - deleting
                type: string
              trash:
                description: >-
                  Set in the state `deleting` if the replicas move to the trash instead of being
                  erased.
                nullable: true
                properties:
                  deletedAt:
                    description: Time at which the volume entered the trash.
                    format: date-time
                    type: string
                  expiresAt:
                    description: Time at which the volume is erased, unless its space is needed earlier.
                    format: date-time
                    type: string
                required:
                - deletedAt
                - expiresAt
                type: object
              trim:
                description: Result of the most recent completed trim.
                nullable: true
                properties:
                  bytes:
                    description: >-
                      Number of bytes that the file systems released. Blocks that snapshots still
                      reference stay allocated.
                    format: int64
                    type: integer
                  error:
                    description: Reason why the trim failed.
                    type: string
                  id:
                    description: Value of `spec.trim` that requested the trim.
                    type: string
                  skipped:
                    description: Reason why the trim was skipped.
                    type: string
                type: object
              usedBytes:
                default: 0
                description: "Bytes that one replica occupies on its disk, including snapshots: the maximum over the in-sync replicas."
                format: int64
                minimum: 0.0
                type: integer
              uuid:
                description: |-
                  UUID by which hosts and backups identify the volume, unless `spec.adoption.uuid` is set. It differs from the object's
                  UID if the object was recreated for existing replicas.
                maxLength: 64
                type: string
            type: object
            x-kubernetes-validations:
            - message: config cannot be removed once it is set
              rule: "!has(oldSelf.config) || has(self.config)"
            - message: state cannot change once the volume is being deleted
              rule: oldSelf.state != 'deleting' || self.state == 'deleting'
        required:
        - spec
        title: Volume
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 52 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 52 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
        - message: status.config cannot be removed once it is set
          rule: "!has(oldSelf.status) || !has(oldSelf.status.config) || (has(self.status) && has(self.status.config))"
        - message: >-
            metadata.name must not begin with addax-image-, which is reserved for the
            copies of backing images
          rule: "!self.metadata.name.matches('^addax-image-')"
        - message: size cannot shrink below the current size (status.config.size)
          rule: "(self.spec.size == string(self.spec.size) ? quantity(self.spec.size).asInteger() : self.spec.size) >= (oldSelf.spec.size == string(oldSelf.spec.size) ? quantity(oldSelf.spec.size).asInteger() : oldSelf.spec.size) || (has(self.status) && has(self.status.config) && (self.spec.size == string(self.spec.size) ? quantity(self.spec.size).asInteger() : self.spec.size) >= self.status.config.size)"
        - message: >-
            minInSync cannot be raised above the number of in-sync replicas
            (status.config.inSync); wait until enough replicas are rebuilt
          rule: "!has(self.status) || !has(self.status.config) || self.spec.minInSync <= oldSelf.spec.minInSync || self.spec.minInSync <= self.status.config.minInSync || self.spec.minInSync <= self.status.config.inSync.size()"
        - message: spec.recovery.confirm must be the volume's name
          rule: "!has(self.spec.recovery) || self.spec.recovery.confirm == self.metadata.name"
    served: true
    storage: true
    subresources:
      status: {}
