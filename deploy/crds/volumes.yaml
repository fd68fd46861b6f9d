apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
    - description: in bytes, as hosts see it
      jsonPath: .status.config.size
      name: Size
      type: integer
    - description: bytes that one replica occupies, including snapshots
      jsonPath: .status.usedBytes
      name: Used
      type: integer
    - jsonPath: .spec.numberOfReplicas
      name: Replicas
      type: integer
    - description: where the engine runs
      jsonPath: .status.currentNodeID
      name: Node
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A block device that is kept as several copies on several nodes.
        properties:
          spec:
            description: What the volume should be.
            properties:
              adoption:
                description: >-
                  If set, the volume is made from data that is already on disks, and never begins
                  empty. It cannot change.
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
                    description: >-
                      UUID of the volume as hosts see it. Orphans that record another UUID are left
                      alone. Defaults to the object's UID.
                    maxLength: 36
                    pattern: ^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$
                    type: string
                type: object
              allowedHosts:
                description: >-
                  NQNs of the hosts that may connect, beside those that the winning attachment
                  ticket names. Nobody else may.
                items:
                  maxLength: 223
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: set
              checksums:
                default: false
                description: |-
                  Whether a checksum of every 4 KiB is kept beside the data, so that what a disk has changed is never read and is repaired.
                  A change holds from the next attachment on; `status.integrity.checksums` says what holds now.
                type: boolean
              dataLocality:
                default: disabled
                description: Whether a copy is kept on the node that serves the volume.
                enum:
                - disabled
                - best-effort
                - strict-local
                type: string
              diskSelector:
                description: Tags that a disk must all have to hold a copy.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              engineImage:
                description: |-
                  The EngineImage of its engine, which then has a process of its own; empty for the node's. An engine that has such
                  a process changes over while it serves.
                maxLength: 63
                type: string
              frontend:
                default: nvmf
                description: How hosts reach the volume, from its next attachment on.
                enum:
                - nvmf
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
                  By the NQN of a host that may connect, the name of a Secret with the keys that it has to show: `dhchapKey`, and by choice
                  `dhchapCtrlrKey`, for DH-HMAC-CHAP; `psk` for TLS. Keys that change hold for new connections; those that are there stay.
                maxProperties: 64
                type: object
              isolation:
                description: Which process the engine of a volume runs in.
                enum:
                - node
                - volume
                nullable: true
                type: string
              minInSync:
                default: 1
                description: |-
                  The fewest copies that must have a write before it is acknowledged. With fewer left the volume waits. It cannot
                  change once the volume is made.
                format: int32
                maximum: 20.0
                minimum: 1.0
                type: integer
              nodeID:
                description: |-
                  The node that the volume is to be attached to. The attachment controller writes it from the tickets of the
                  VolumeAttachment of the same name; empty means detached.
                maxLength: 253
                type: string
              nodeSelector:
                description: Tags that a node must all have to hold a copy.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              numberOfReplicas:
                default: 3
                description: How many copies to keep, 1 to 20.
                format: int32
                maximum: 20.0
                minimum: 1.0
                type: integer
              offlineReplicaRebuilding:
                description: >-
                  Whether copies that it lacks are rebuilt while nobody has it attached; absent
                  for what the setting of that name says.
                nullable: true
                type: boolean
              qos:
                description: Limits on what hosts ask of it. A change holds at once.
                properties:
                  burstSeconds:
                    description: >-
                      For how many seconds what is not used of these rates is saved up, to be used at
                      any speed.
                    format: int32
                    maximum: 3600.0
                    minimum: 0.0
                    type: integer
                  iops:
                    description: Reads and writes in a second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  mibPerSecond:
                    description: MiB that are read and written in a second.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  readIops:
                    description: Reads in a second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  readMibPerSecond:
                    description: MiB that are read in a second.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  writeIops:
                    description: Writes in a second.
                    format: int32
                    maximum: 100000000.0
                    minimum: 0.0
                    type: integer
                  writeMibPerSecond:
                    description: MiB that are written in a second.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                type: object
              recovery:
                description: >-
                  What an operator asks to be done to the record, once. The answer is in
                  `status.recoveries` under its id.
                nullable: true
                properties:
                  action:
                    description: What is asked for.
                    enum:
                    - forceOpen
                    - recover
                    - purge
                    type: string
                  confirm:
                    description: The volume's name once more, typed by the one who answers for what is lost.
                    maxLength: 63
                    minLength: 1
                    type: string
                  id:
                    description: Names the request; another one for every request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  lost:
                    description: Copies that will not come back and are done without; with recover.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 40
                    type: array
                  notAfter:
                    description: When the request is no longer meant.
                    format: date-time
                    type: string
                  replica:
                    description: The copy that it is about; with forceOpen and purge.
                    maxLength: 63
                    type: string
                  requestedBy:
                    description: Who asks.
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
                - message: replica must name the copy that forceOpen or purge is about
                  rule: self.action == 'recover' || (has(self.replica) && self.replica != '')
              replicaAutoBalance:
                description: Whether copies of a whole, attached volume move to better places.
                enum:
                - disabled
                - least-effort
                - best-effort
                nullable: true
                type: string
              replicaDiskSoftAntiAffinity:
                description: >-
                  Whether two copies may share a disk when there is no other place; absent for
                  what the setting of that name says.
                nullable: true
                type: boolean
              replicaSoftAntiAffinity:
                default: false
                description: Whether two copies may share a node when there is no other place.
                type: boolean
              replicaZoneSoftAntiAffinity:
                description: >-
                  Whether two copies may share a zone when there is no other place; absent for
                  what the setting of that name says.
                nullable: true
                type: boolean
              reservations:
                description: |-
                  Whether hosts can fence each other by NVMe reservations, from its next attachment on. These go with the volume from engine to
                  engine, so a change of them needs the API server.
                type: boolean
              revert:
                description: >-
                  A snapshot whose contents the volume is to have again, once. The answer is in
                  `status.revert` under its id.
                nullable: true
                properties:
                  id:
                    description: Names the request; another one for every request.
                    maxLength: 64
                    minLength: 1
                    type: string
                  notAfter:
                    description: When the request is no longer meant.
                    format: date-time
                    nullable: true
                    type: string
                  snapshot:
                    description: The snapshot, by name.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - id
                - snapshot
                type: object
              size:
                description: |-
                  Size in bytes: a multiple of 1 MiB (1048576), from 1 MiB to 64 TiB. It can grow, never shrink; the condition `Expanded`
                  says what a larger one waits for, and `status.config.size` is the present one.
                format: int64
                maximum: 70368744177664.0
                minimum: 1048576.0
                type: integer
                x-kubernetes-validations:
                - message: size must be a multiple of 1048576 bytes (1 MiB)
                  rule: self % 1048576 == 0
              snapshotMaxCount:
                description: >-
                  How many snapshots it may have; 0 for what the setting `snapshot-max-count`
                  says.
                format: int32
                maximum: 500.0
                minimum: 0.0
                type: integer
              snapshotMaxSize:
                description: When its snapshots hold so many bytes, no more are taken; 0 for no limit.
                format: int64
                minimum: 0.0
                type: integer
              source:
                description: What the volume begins as; absent when it begins empty. It cannot change.
                nullable: true
                properties:
                  full:
                    description: |-
                      Whether all of it is copied, to any disks, so that the volume does not rest on the snapshot. Absent: its first copies are
                      clones on the disks that have the snapshot, which is deleted only after them.
                    type: boolean
                  snapshot:
                    description: |-
                      A snapshot of another volume, by name. The size must be at least that of the snapshot; what is beyond reads as
                      zeroes.
                    maxLength: 63
                    minLength: 1
                    type: string
                required:
                - snapshot
                type: object
              trim:
                description: |-
                  Have its mounted file systems give back what they do not use, once: any text that was not here before. `status.trim`
                  answers under it.
                maxLength: 64
                type: string
              verify:
                description: >-
                  Compare all copies with their checksums, once. `status.integrity.verify`
                  answers under the same id.
                nullable: true
                properties:
                  bytesPerSecond:
                    description: Most bytes of the volume in a second; 0 for as fast as hosts hardly notice.
                    format: int64
                    minimum: 0.0
                    type: integer
                  id:
                    description: Names the request; another one for every request.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - id
                type: object
              writeThrough:
                default: false
                description: |-
                  Whether every write is durable on all copies before it is acknowledged, also on disks with volatile caches. Hosts then go
                  on after all copies have lost power. It cannot change.
                type: boolean
                x-kubernetes-validations:
                - message: "writeThrough cannot change: hosts rely on it for what they have written"
                  rule: self == oldSelf
            required:
            - size
            type: object
            x-kubernetes-validations:
            - message: minInSync must not be above numberOfReplicas
              rule: self.minInSync <= self.numberOfReplicas
            - message: "engineImage needs a process for the volume alone: isolation cannot be node"
              rule: "!has(self.engineImage) || self.engineImage == '' || !has(self.isolation) || self.isolation == 'volume'"
            - message: "hostSecrets needs frontend: nvmf; who may use another one is up to the permissions of its file"
              rule: self.frontend in ['nvmf', 'none'] || !has(self.hostSecrets)
            - message: "dataLocality strict-local needs numberOfReplicas: 1"
              rule: self.dataLocality != 'strict-local' || self.numberOfReplicas == 1
            - message: "source cannot change: it is what the volume began as"
              rule: >-
                has(self.source) == has(oldSelf.source) && (!has(self.source) ||
                self.source.snapshot == oldSelf.source.snapshot && has(self.source.full) ==
                has(oldSelf.source.full))
            - message: adoption cannot be added, changed or removed
              rule: >-
                has(self.adoption) == has(oldSelf.adoption) && (!has(self.adoption) ||
                self.adoption == oldSelf.adoption)
          status:
            description: What the volume is.
            nullable: true
            properties:
              conditions:
                description: Facts about the volume.
                items:
                  description: A fact about the object, with its reason.
                  properties:
                    lastTransitionTime:
                      description: When the status last changed.
                      format: date-time
                      type: string
                    message:
                      description: One sentence for people.
                      type: string
                    reason:
                      description: One CamelCase word for the cause, meant for programs.
                      type: string
                    status:
                      description: Whether the fact holds.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Name of the fact, in CamelCase.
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
                  The arbiter record: which copies have every acknowledged write. Only the agent of the engine's node changes it, and
                  while there is no engine the agent that carries out `spec.recovery`.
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
                      Whether the last engine closed the volume in order, so that all replicas in
                      sync are equal.
                    type: boolean
                  configNumber:
                    description: Number of this configuration; every change of the sets raises it.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 1.0
                    type: integer
                  engineIncarnation:
                    default: ""
                    description: The engine instance that raised the epoch; empty before the first.
                    maxLength: 64
                    type: string
                  epoch:
                    description: The epoch, raised by every engine that opens the volume; 0 before the first.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  inSync:
                    description: The replicas that have every acknowledged write; never empty.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 20
                    minItems: 1
                    type: array
                  lineage:
                    description: "The lineage: new when an operator forces the volume open or the record is rebuilt."
                    maxLength: 64
                    minLength: 1
                    type: string
                  minInSync:
                    description: The fewest replicas in sync with which writes are acknowledged.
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
                    description: The size that every replica in sync has, in bytes.
                    format: int64
                    minimum: 1048576.0
                    type: integer
                  snapshots:
                    description: What was recorded of the volume's snapshots.
                    properties:
                      head:
                        description: |-
                          UUID of what the replicas hold since the volume was reverted last; empty when it never was. A replica whose data is
                          of another head is not this volume.
                        maxLength: 63
                        type: string
                      headParent:
                        description: UUID of the snapshot that the volume was reverted to last.
                        maxLength: 63
                        type: string
                      last:
                        default: ""
                        description: UUID of the latest one.
                        maxLength: 63
                        type: string
                      replicas:
                        default: []
                        description: The replicas that have the latest one.
                        items:
                          maxLength: 63
                          minLength: 1
                          type: string
                        maxItems: 20
                        type: array
                      version:
                        default: 0
                        description: How many snapshots were taken so far, and how often the volume was reverted.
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
                - message: epoch never falls
                  rule: self.epoch >= oldSelf.epoch
                - message: configNumber never falls
                  rule: self.configNumber >= oldSelf.configNumber
                - message: the recorded size never falls
                  rule: self.size >= oldSelf.size
                - message: engineIncarnation changes only with a higher epoch
                  rule: self.engineIncarnation == oldSelf.engineIncarnation || self.epoch > oldSelf.epoch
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
              consistency:
                description: What an engine promises about acknowledged writes.
                enum:
                - guaranteed
                - bestEffort
                nullable: true
                type: string
              consistencyReason:
                description: Why a volume has best-effort consistency.
                enum:
                - Raid1Engine
                - FlushesIgnored
                nullable: true
                type: string
              currentNodeID:
                description: >-
                  The node where the engine runs, or ran last while the volume is not yet
                  detached.
                type: string
              discarded:
                description: "Copies that were set aside: they are neither used nor removed until an operator purges them."
                items:
                  description: "A copy that was set aside: it is neither used nor removed until an operator purges it."
                  properties:
                    at:
                      description: When it was set aside.
                      format: date-time
                      type: string
                    by:
                      description: The request that did it.
                      maxLength: 64
                      minLength: 1
                      type: string
                    purging:
                      description: An operator has asked for its removal.
                      type: boolean
                    replica:
                      description: The copy.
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
              previousReverts:
                description: |-
                  The IDs of up to 100 earlier revert requests. A request that reuses one is refused, so that applying an old manifest does
                  not repeat a revert.
                items:
                  type: string
                maxItems: 100
                type: array
              endpoint:
                description: Where hosts connect, while attached.
                nullable: true
                properties:
                  nqn:
                    description: NVMe qualified name of the volume's subsystem.
                    type: string
                  path:
                    description: "In place of these three, where it is on its node: the URI for `nbd`, the device for `ublk`, the socket for `vhost`."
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
                  uuid:
                    description: UUID of the volume's namespace; it is the same after every attachment.
                    type: string
                required:
                - uuid
                type: object
              idleAfterEpoch:
                description: >-
                  An epoch after which no engine has admitted hosts; absent if the volume was
                  last attached for hosts.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                nullable: true
                type: integer
              integrity:
                description: Whether copies hold what was written.
                nullable: true
                properties:
                  checksums:
                    default: false
                    description: Whether checksums are kept and every read is compared with them.
                    type: boolean
                  damage:
                    description: Places that were damaged, found by reads or by verifying, the newest last.
                    items:
                      description: A place where a copy held something else than was written.
                      properties:
                        length:
                          description: Bytes.
                          format: int64
                          minimum: 0.0
                          type: integer
                        offset:
                          description: First byte of the volume.
                          format: int64
                          minimum: 0.0
                          type: integer
                        outcome:
                          description: What came of it.
                          enum:
                          - repaired
                          - lost
                          - undecided
                          type: string
                        replica:
                          description: The copy.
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
                    description: The latest time that all of the volume was compared.
                    nullable: true
                    properties:
                      startedAt:
                        description: When it was begun or refused.
                        format: date-time
                        nullable: true
                        type: string
                      bytesPerSecond:
                        description: Most bytes in a second; 0 for as fast as hosts hardly notice.
                        format: int64
                        minimum: 0.0
                        type: integer
                      endedAt:
                        description: When it was over.
                        format: date-time
                        nullable: true
                        type: string
                      id:
                        description: The request's name, or one that the schedule gave.
                        maxLength: 64
                        minLength: 1
                        type: string
                      lost:
                        description: "Bytes that no copy holds as they were written: reads of them fail until they are written again."
                        format: int64
                        minimum: 0.0
                        type: integer
                      message:
                        description: "One sentence: what it waits for, or why it was refused."
                        maxLength: 2048
                        type: string
                      phase:
                        description: How far it is.
                        enum:
                        - verifying
                        - verified
                        - refused
                        type: string
                      position:
                        description: Bytes of the volume that were compared, from its beginning on.
                        format: int64
                        minimum: 0.0
                        type: integer
                      repaired:
                        description: Bytes that were written anew on a copy.
                        format: int64
                        minimum: 0.0
                        type: integer
                      undecided:
                        description: >-
                          Bytes in which copies differ while nothing tells which one is right, or a copy
                          has no room for what is right.
                        format: int64
                        minimum: 0.0
                        type: integer
                    required:
                    - id
                    - phase
                    type: object
                  withoutChecksums:
                    description: >-
                      Copies that have no room for checksums beside their data, as they are older
                      than these.
                    items:
                      maxLength: 63
                      minLength: 1
                      type: string
                    maxItems: 20
                    type: array
                type: object
              kubernetes:
                description: Who uses it in Kubernetes.
                nullable: true
                properties:
                  claim:
                    description: The PersistentVolumeClaim, as `namespace/name`.
                    type: string
                  persistentVolume:
                    description: The PersistentVolume.
                    type: string
                  pods:
                    description: The pods that use the claim on the node where the volume is attached.
                    items:
                      type: string
                    maxItems: 32
                    type: array
                type: object
              maintenance:
                description: |-
                  Whether the volume is attached only for maintenance: a snapshot, an expansion, a revert, a rebuild or an eviction. No host
                  can connect, and a request to attach the volume takes precedence.
                type: boolean
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              rebuildFailures:
                description: The latest failed rebuild on each disk, the newest last.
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
              staleRecord:
                description: "An engine has found that a copy knows more than the record: that is an old one. A recovery ends the doubt."
                type: boolean
              recoveries:
                description: What operators did to the record, the newest last.
                items:
                  description: The account of one request.
                  properties:
                    action:
                      description: What was asked for.
                      enum:
                      - forceOpen
                      - recover
                      - purge
                      type: string
                    at:
                      description: When it was carried out or refused.
                      format: date-time
                      type: string
                    discarded:
                      description: The copies that were set aside, or that were purged.
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 40
                      type: array
                    from:
                      description: The record before; absent when there was none, or when nothing was done.
                      nullable: true
                      properties:
                        configNumber:
                          description: Its number.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        epoch:
                          description: Its epoch.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        inSync:
                          description: The copies in sync.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                        lineage:
                          description: Its lineage.
                          maxLength: 64
                          type: string
                        rebuilding:
                          description: The copies that were being rebuilt.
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
                      description: The request's name.
                      maxLength: 64
                      minLength: 1
                      type: string
                    message:
                      description: "One sentence: what was done, or why not."
                      maxLength: 2048
                      type: string
                    outcome:
                      description: What became of it.
                      enum:
                      - done
                      - refused
                      type: string
                    requestedBy:
                      description: Who asked.
                      maxLength: 256
                      minLength: 1
                      type: string
                    to:
                      description: The record after.
                      nullable: true
                      properties:
                        configNumber:
                          description: Its number.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        epoch:
                          description: Its epoch.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        inSync:
                          description: The copies in sync.
                          items:
                            maxLength: 63
                            minLength: 1
                            type: string
                          maxItems: 20
                          type: array
                        lineage:
                          description: Its lineage.
                          maxLength: 64
                          type: string
                        rebuilding:
                          description: The copies that were being rebuilt.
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
                    told:
                      description: Whether an event has told of it.
                      type: boolean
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
                  The value of the setting `recovery-generation` for which the record was last
                  compared with all copies.
                format: int32
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              recurringJobs:
                additionalProperties:
                  description: How far a recurring job is on one volume.
                  properties:
                    job:
                      description: "`metadata.uid` of the job: another one of the same name begins anew."
                      maxLength: 64
                      type: string
                    message:
                      description: Why it was left out or has failed.
                      type: string
                    phase:
                      description: What became of it.
                      enum:
                      - running
                      - done
                      - skipped
                      - failed
                      type: string
                    run:
                      description: Number of the latest run of the job that the volume has taken up.
                      format: int32
                      maximum: 2000000000.0
                      minimum: 0.0
                      type: integer
                    since:
                      description: When it came to that.
                      format: date-time
                      nullable: true
                      type: string
                    snapshot:
                      description: The snapshot that it takes, or took.
                      maxLength: 63
                      type: string
                  required:
                  - job
                  - phase
                  - run
                  type: object
                description: The latest run of each recurring job, by the jobs' names.
                maxProperties: 64
                type: object
              reservations:
                description: >-
                  Who is registered with it, and who holds it. Only the agent of the engine that
                  the record names changes it.
                nullable: true
                properties:
                  generation:
                    default: 0
                    description: Raised by registrations and preemptions.
                    format: int64
                    maximum: 4294967295.0
                    minimum: 0.0
                    type: integer
                  holder:
                    description: The identifier of the host that holds it.
                    nullable: true
                    type: string
                  persists:
                    default: false
                    description: >-
                      Whether hosts have asked that they persist through a loss of power. They do
                      anyway.
                    type: boolean
                  registrants:
                    description: The hosts that are registered.
                    items:
                      description: A host that is registered with a volume.
                      properties:
                        host:
                          description: Its identifier.
                          type: string
                        key:
                          description: Its reservation key, as 16 hexadecimal digits.
                          type: string
                      required:
                      - host
                      - key
                      type: object
                    maxItems: 16
                    type: array
                  type:
                    default: 0
                    description: The type of the reservation, 1 to 6 as in NVMe; 0 while nobody holds the volume.
                    format: int32
                    maximum: 6.0
                    minimum: 0.0
                    type: integer
                type: object
              restoreRedundancy:
                description: |-
                  Whether the volume had all its replicas in sync before maintenance began. Replicas that maintenance left behind are then
                  rebuilt even if offline rebuilding is disabled.
                type: boolean
              revert:
                description: The latest revert to a snapshot.
                nullable: true
                properties:
                  attempts:
                    description: How many attempts were begun.
                    format: int32
                    maximum: 1000000.0
                    minimum: 0.0
                    type: integer
                  startedAt:
                    description: When it was begun or refused.
                    format: date-time
                    nullable: true
                    type: string
                  endedAt:
                    description: When it was over.
                    format: date-time
                    nullable: true
                    type: string
                  epoch:
                    description: "Epoch of the engine that the latest attempt was asked of: the volume is open as reverted only at a higher one."
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  head:
                    description: "Name of the latest attempt, never used again: when the record names it as the head, the volume is reverted."
                    maxLength: 36
                    type: string
                  id:
                    description: The request's name.
                    maxLength: 64
                    minLength: 1
                    type: string
                  message:
                    description: "One sentence: what it waits for, why it was refused or has failed."
                    maxLength: 2048
                    type: string
                  phase:
                    description: How far it is.
                    enum:
                    - reverting
                    - reverted
                    - refused
                    - failed
                    type: string
                  retryAt:
                    description: When the next attempt may begin.
                    format: date-time
                    nullable: true
                    type: string
                  snapshot:
                    description: The snapshot, by name.
                    maxLength: 63
                    minLength: 1
                    type: string
                  snapshotUuid:
                    description: UUID of the snapshot.
                    maxLength: 36
                    type: string
                required:
                - id
                - phase
                - snapshot
                type: object
                x-kubernetes-validations:
                - message: a revert that is under way is not replaced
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
              state:
                default: creating
                description: Where the volume is in its life.
                enum:
                - creating
                - detached
                - attaching
                - attached
                - detaching
                - deleting
                type: string
              trim:
                description: The latest trim that is over.
                nullable: true
                properties:
                  bytes:
                    description: >-
                      Bytes that the file systems have given back; what snapshots hold of them stays
                      on the disks.
                    format: int64
                    type: integer
                  error:
                    description: Why it has failed.
                    type: string
                  id:
                    description: The `spec.trim` that it answers.
                    type: string
                  skipped:
                    description: Why there was nothing to trim.
                    type: string
                type: object
              usedBytes:
                default: 0
                description: "Bytes that one replica occupies on its disk, including snapshots: the maximum over the in-sync replicas."
                format: int64
                minimum: 0.0
                type: integer
            type: object
            x-kubernetes-validations:
            - message: config, once there, cannot be taken away
              rule: "!has(oldSelf.config) || has(self.config)"
            - message: a volume that is being deleted stays so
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
        - message: status.config, once there, cannot be taken away
          rule: "!has(oldSelf.status) || !has(oldSelf.status.config) || (has(self.status) && has(self.status.config))"
        - message: >-
            size cannot shrink; one that the volume does not have yet (status.config.size)
            can be taken back
          rule: >-
            self.spec.size >= oldSelf.spec.size || (has(self.status) &&
            has(self.status.config) && self.spec.size >= self.status.config.size)
        - message: minInSync cannot change once the volume has its record (status.config.minInSync)
          rule: "!has(self.status) || !has(self.status.config) || self.spec.minInSync == oldSelf.spec.minInSync || self.spec.minInSync == self.status.config.minInSync"
        - message: spec.recovery.confirm must be the volume's name
          rule: "!has(self.spec.recovery) || self.spec.recovery.confirm == self.metadata.name"
    served: true
    storage: true
    subresources:
      status: {}
