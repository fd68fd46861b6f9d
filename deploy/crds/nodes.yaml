apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: nodes.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Node
    plural: nodes
    shortNames:
    - axn
    singular: node
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Schedulable')].status
      name: Schedulable
      type: string
    - jsonPath: .spec.zone
      name: Zone
      priority: 1
      type: string
    - jsonPath: .status.agentAddress
      name: Agent
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A machine that stores replicas and serves volumes.
        properties:
          spec:
            description: Desired state of the node.
            properties:
              allowScheduling:
                default: true
                description: Whether new replicas can be scheduled on this node. Defaults to true.
                type: boolean
              disks:
                additionalProperties:
                  description: |-
                    A disk of a node: an lvstore on a file, a block device, a PCIe drive or a remote namespace. The lvstore identifies
                    the disk, so `type`, `path` and `nvme` can be changed when its location changes.
                  properties:
                    allowScheduling:
                      default: true
                      description: Whether new replicas can be scheduled on this disk. Defaults to true.
                      type: boolean
                    clearErrors:
                      description: >-
                        Set it to a new value to reset the `errors` in the disk's status, which makes a
                        failing disk schedulable again.
                      maxLength: 64
                      type: string
                    create:
                      description: |-
                        Whether to format the device if it is empty. If false, the existing lvstore is imported. This never formats a
                        device that contains data, or one that replaces a previously known disk.
                      type: boolean
                    deleteDamaged:
                      description: >-
                        IDs of the lvols to delete, from `damaged` in the disk's status. The manager
                        removes each ID when its lvol is gone.
                      items:
                        maxLength: 32
                        minLength: 1
                        type: string
                      maxItems: 64
                      type: array
                    device:
                      description: >-
                        Expected identity of the device. Set it if the identity has changed since the
                        disk was added.
                      maxLength: 256
                      type: string
                    erase:
                      description: |-
                        Authorizes erasing the data on the device. Set it to the `fingerprint` in the disk's status. It has no effect if
                        the contents no longer match that fingerprint.
                      maxLength: 64
                      type: string
                    evictionRequested:
                      description: "Whether to move all replicas on this disk to other disks. Requires `allowScheduling: false`."
                      type: boolean
                    nvme:
                      description: Address of the remote namespace. Required for type `nvme`.
                      nullable: true
                      properties:
                        nqn:
                          description: NVMe qualified name of the subsystem.
                          maxLength: 223
                          minLength: 4
                          type: string
                        nsid:
                          default: 1
                          description: Namespace ID. Defaults to 1.
                          format: int64
                          maximum: 4294967294.0
                          minimum: 1.0
                          type: integer
                        traddr:
                          description: IP address of the target.
                          maxLength: 64
                          minLength: 1
                          type: string
                        trsvcid:
                          description: TCP port of the target.
                          format: int32
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                      required:
                      - nqn
                      - traddr
                      - trsvcid
                      type: object
                    path:
                      description: |-
                        Absolute path of the file or block device. For a block device, use a stable path such as one under
                        /dev/disk/by-id. For type `pci`, the PCI address of the drive, such as `0000:5e:00.0`.
                      maxLength: 4096
                      minLength: 1
                      type: string
                    released:
                      description: |-
                        Whether the node closes the disk and releases its lvstore, so that it can be imported on another node or under
                        another name. The replicas stay on the disk, and their objects follow it when it is imported.
                      type: boolean
                    size:
                      description: Size of the file to create, in bytes or as a quantity such as `100Gi`.
                      minimum: 0.0
                      pattern: ^([0-9]{1,9}(Mi|Gi)|[0-9]{1,6}Ti)$
                      x-kubernetes-int-or-string: true
                    storageReserved:
                      description: >-
                        Space that is not available to replicas, in bytes or as a quantity such as
                        `10Gi`.
                      minimum: 0.0
                      pattern: ^([0-9]{1,9}(Mi|Gi)|[0-9]{1,6}Ti)$
                      x-kubernetes-int-or-string: true
                    tags:
                      description: Tags that a volume's `diskSelector` can match.
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 64
                      type: array
                    type:
                      default: file
                      description: Type of storage that backs the disk. Defaults to `file`.
                      enum:
                      - file
                      - block
                      - nvme
                      - pci
                      type: string
                  type: object
                  x-kubernetes-validations:
                  - message: path is needed, or nvme for a disk of type nvme
                    rule: "self.type == 'nvme' ? has(self.nvme) : has(self.path)"
                  - message: >-
                      a disk of type nvme must not set path, and a disk of another type must not set
                      nvme
                    rule: "self.type == 'nvme' ? !has(self.path) : !has(self.nvme)"
                  - message: size can only be set for a disk of type file
                    rule: self.type == 'file' || !has(self.size) || self.size == 0
                  - message: "evictionRequested needs allowScheduling: false"
                    rule: "!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling"
                description: Disks of the node, by a name of your choice.
                maxProperties: 128
                type: object
              evictionRequested:
                description: "Whether to move all replicas on this node to other nodes. Requires `allowScheduling: false`."
                type: boolean
              tags:
                description: Tags that a volume's `nodeSelector` can match.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              zone:
                description: |-
                  Failure domain of the node, such as a rack or an availability zone. Defaults to the node's Kubernetes zone
                  label. All nodes without a zone count as one zone.
                maxLength: 63
                type: string
            type: object
            x-kubernetes-validations:
            - message: "evictionRequested needs allowScheduling: false"
              rule: "!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling"
          status:
            description: Observed state of the node.
            nullable: true
            properties:
              agentAddress:
                description: "`ip:port` of the node's agent."
                type: string
              capabilities:
                description: Capabilities of that data plane, such as `mirror`, `hostTls`, `rdma` and `pci`.
                items:
                  type: string
                type: array
              claimsWithoutVolume:
                additionalProperties:
                  type: string
                description: |-
                  Up to 32 bound PersistentVolumeClaims of the cluster whose Volume does not exist, each with the name of that Volume. Only the
                  first Node in alphabetical order lists them.
                type: object
              conditions:
                description: Conditions of the node.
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
              dataPlane:
                description: Name and version of the data plane that runs on the node, or that ran last.
                type: string
              diskSelectors:
                additionalProperties:
                  description: What a disk selector has found on a node.
                  properties:
                    devices:
                      description: Up to 128 matching devices that are not disks of the node.
                      items:
                        description: A device that a disk selector matches.
                        properties:
                          device:
                            description: Identity of the device, such as its serial number. Empty if the device has none.
                            type: string
                          disk:
                            description: Name that the device gets as a disk.
                            type: string
                          foundUUID:
                            description: UUID of the lvstore on the device. Empty if the device is blank or excluded.
                            type: string
                          message:
                            description: Why the device is excluded.
                            type: string
                          path:
                            description: Path of the device, under /dev/disk/by-id if it has such a path.
                            type: string
                          size:
                            description: Size of the device in bytes.
                            format: int64
                            type: integer
                          state:
                            description: What happens to the device.
                            enum:
                            - excluded
                            - unconfirmed
                            - accepted
                            type: string
                        required:
                        - path
                        - state
                        type: object
                      type: array
                    tags:
                      description: >-
                        Tags that the selector has last given to its disks. A manual change lasts until
                        the selector's tags change.
                      items:
                        type: string
                      type: array
                  type: object
                description: >-
                  Status of each disk selector that has ever applied to the node, by name. The
                  chart's value `disks` defines them.
                type: object
              diskStatus:
                additionalProperties:
                  description: Observed state of a disk. All sizes are in bytes.
                  properties:
                    blockSize:
                      description: Block size of the disk's lvols, in bytes. Replicas require at most 4096.
                      format: int32
                      minimum: 0.0
                      type: integer
                    clusterSize:
                      description: >-
                        Cluster size of the lvstore, in bytes. Replicas allocate space in whole
                        clusters.
                      format: int64
                      type: integer
                    conditions:
                      description: Conditions of the disk.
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
                    damaged:
                      additionalProperties:
                        description: An lvol whose metadata is damaged.
                        properties:
                          name:
                            description: Name of the lvol. Absent if the name is unreadable.
                            type: string
                          reason:
                            description: Description of the damage.
                            type: string
                        required:
                        - reason
                        type: object
                      description: >-
                        Up to 64 lvols whose metadata is damaged, by ID. They cannot be read, and
                        occupy space until they are deleted.
                      maxProperties: 64
                      type: object
                    device:
                      description: Identity of the underlying device. Empty if the device has none.
                      type: string
                    diskUUID:
                      description: UUID of the disk's lvstore, which identifies the disk.
                      type: string
                    errors:
                      description: >-
                        Errors of the disk since it was added, or since they were cleared. Absent if
                        there have never been any.
                      nullable: true
                      properties:
                        cleared:
                          description: The last value of the disk's `clearErrors` that took effect.
                          type: string
                        failing:
                          description: >-
                            Whether the errors have so many independent causes that the disk gets no new
                            replicas.
                          type: boolean
                        flushes:
                          description: Number of failed flushes.
                          format: int64
                          type: integer
                        reads:
                          description: Number of failed reads.
                          format: int64
                          type: integer
                        repairedPages:
                          description: Number of metadata pages that were rewritten from their second copy.
                          format: int64
                          type: integer
                        writes:
                          description: Number of failed writes.
                          format: int64
                          type: integer
                      required:
                      - failing
                      - flushes
                      - reads
                      - repairedPages
                      - writes
                      type: object
                    fileSystem:
                      description: Space of the file system under a disk file; absent for other types of disk.
                      nullable: true
                      properties:
                        available:
                          description: Free space, in bytes.
                          format: int64
                          type: integer
                        size:
                          description: Capacity, in bytes.
                          format: int64
                          type: integer
                      required:
                      - available
                      - size
                      type: object
                    fingerprint:
                      description: |-
                        Fingerprint of the existing data that prevents the device from being formatted. Copy it to the disk's `erase`
                        field to erase the data.
                      type: string
                    format:
                      description: "On-disk format of the lvstore: `redundant`. Version 0.2 also reports `journaled` and `spdk`, which later versions reject."
                      type: string
                    foundUUID:
                      description: >-
                        UUID of the lvstore that was found at the disk's location. Set only while the
                        disk is not ready.
                      type: string
                    location:
                      description: >-
                        Path or remote namespace at which the node's agent looks for the disk. It
                        differs from the spec until a change is accepted.
                      type: string
                    lvstore:
                      description: Name of the disk's lvstore.
                      type: string
                    oldestTrash:
                      description: Deletion time of the oldest replica in the trash whose space can be reclaimed.
                      format: date-time
                      nullable: true
                      type: string
                    progress:
                      description: The long operation that is running on the disk, if any.
                      nullable: true
                      properties:
                        operation:
                          description: "The operation: `formatting`, `loading`, `upgrading`, `growing`, `deleting` or `unloading`."
                          type: string
                        percent:
                          description: >-
                            Progress of the operation's current stage, in percent. Absent if the length of
                            the stage is unknown.
                          format: int32
                          minimum: 0.0
                          nullable: true
                          type: integer
                        requests:
                          description: Number of completed device requests. It increases while the operation advances.
                          format: int64
                          type: integer
                      required:
                      - operation
                      - requests
                      type: object
                    scheduledReplicas:
                      additionalProperties:
                        format: int64
                        type: integer
                      description: Size of each replica scheduled on this disk, by name.
                      type: object
                    smart:
                      description: SMART health of an open PCIe drive; absent for other types of disk.
                      nullable: true
                      properties:
                        availableSpare:
                          description: Remaining spare capacity, in percent.
                          format: int64
                          type: integer
                        criticalWarnings:
                          description: |-
                            Critical warnings that the drive reports: `SpareLow`, `Temperature`, `ReliabilityDegraded`, `ReadOnly` or
                            `VolatileBackupFailed`.
                          items:
                            type: string
                          maxItems: 8
                          type: array
                        firmware:
                          description: Firmware revision of the drive.
                          type: string
                        mediaErrors:
                          description: Number of unrecovered data integrity errors.
                          format: int64
                          type: integer
                        model:
                          description: Model number of the drive.
                          type: string
                        percentageUsed:
                          description: Consumed part of the drive's rated endurance, in percent. It can exceed 100.
                          format: int64
                          type: integer
                        temperatureCelsius:
                          description: |-
                            Composite temperature, in degrees Celsius. It is updated when it has changed by 10 degrees, or together with
                            another value.
                          format: int32
                          type: integer
                        unsafeShutdowns:
                          description: Number of times that the drive lost power without a shutdown notification.
                          format: int64
                          type: integer
                      required:
                      - availableSpare
                      - firmware
                      - mediaErrors
                      - model
                      - percentageUsed
                      - temperatureCelsius
                      - unsafeShutdowns
                      type: object
                    space:
                      description: |-
                        The account of the disk's space, which decides whether a request is granted. Absent until an agent of version 0.3 or later has
                        reported it.
                      nullable: true
                      properties:
                        demand:
                          default: 0
                          description: Space that refused requests need. Addax moves a replica to provide it.
                          format: int64
                          type: integer
                        droppable:
                          default: 0
                          description: Space that the disk can free by dropping droppable snapshots.
                          format: int64
                          type: integer
                        granted:
                          default: 0
                          description: >-
                            The part of the Replica objects' requests that `promised` includes. The
                            scheduler adds the remainder.
                          format: int64
                          type: integer
                        limit:
                          default: 0
                          description: |-
                            Space that the disk may promise: its capacity without the margin or `storageReserved`, and without unmanaged lvols, times the
                            over-provisioning percentage.
                          format: int64
                          type: integer
                        promised:
                          default: 0
                          description: >-
                            Sum of all reservations. It includes `storageTrash`, which is erased when its
                            space is needed.
                          format: int64
                          type: integer
                        replicas:
                          additionalProperties:
                            description: A replica's share of the account of its disk. Sizes are in bytes.
                            properties:
                              droppable:
                                description: The part of `stored` that dropping its droppable snapshots would free.
                                format: int64
                                type: integer
                              nextSnapshot:
                                description: Space that its next guaranteed snapshot would reserve.
                                format: int64
                                type: integer
                              reserved:
                                default: 0
                                description: "The replica's reservation: its size, its metadata and its guaranteed snapshots. Erasing the replica releases it."
                                format: int64
                                type: integer
                              snapshots:
                                description: The part of the reservation that stored snapshots take.
                                format: int64
                                type: integer
                              stored:
                                description: >-
                                  Space that the replica occupies. Erasing the replica frees it, except for the
                                  data that linked clones share.
                                format: int64
                                type: integer
                            type: object
                          description: The share of each replica and orphan, by name.
                          type: object
                      type: object
                    storageAvailable:
                      default: 0
                      description: >-
                        Free space of the lvstore, or of the file system under a disk file if that is
                        less. Under load it is updated every 10 seconds.
                      format: int64
                      type: integer
                    storageMaximum:
                      default: 0
                      description: Total capacity of the disk.
                      format: int64
                      type: integer
                    storageOrphaned:
                      description: Space that orphaned replicas reserve.
                      format: int64
                      type: integer
                    storageScheduled:
                      default: 0
                      description: Total size of the replicas scheduled on this disk.
                      format: int64
                      type: integer
                    storageSnapshots:
                      description: >-
                        Space that guaranteed snapshots reserve, except the restore points of standby
                        volumes.
                      format: int64
                      type: integer
                    storageTrash:
                      description: >-
                        Part of `storageOrphaned` and `storageSnapshots` that belongs to the trash, and
                        is reclaimed when it is needed.
                      format: int64
                      type: integer
                    storageTrashUsed:
                      description: >-
                        Part of `storageUsed` that belongs to the trash, and is reclaimed when it is
                        needed.
                      format: int64
                      type: integer
                    storageUnmanaged:
                      description: >-
                        Space that unmanaged lvols can occupy. These are lvols that do not belong to
                        Addax.
                      format: int64
                      type: integer
                    storageUsed:
                      description: Space that replicas and other lvols have allocated.
                      format: int64
                      type: integer
                    unmanaged:
                      additionalProperties:
                        description: An lvol that does not belong to Addax.
                        properties:
                          size:
                            description: Size of the lvol, in bytes.
                            format: int64
                            type: integer
                          uuid:
                            description: UUID of the lvol.
                            maxLength: 36
                            type: string
                        required:
                        - size
                        - uuid
                        type: object
                      description: >-
                        Up to 64 unmanaged lvols, by name. Addax accounts for their space but never
                        modifies them.
                      maxProperties: 64
                      type: object
                    unmanagedCount:
                      description: Number of unmanaged lvols.
                      format: int32
                      minimum: 0.0
                      type: integer
                  type: object
                description: Status of each disk, by name.
                maxProperties: 128
                type: object
              flappingPeers:
                additionalProperties:
                  description: Recent losses of another node on the storage network.
                  properties:
                    count:
                      description: Number of recent losses.
                      format: int32
                      minimum: 0.0
                      type: integer
                    heldBack:
                      description: >-
                        Whether the node should be avoided for failovers, placement and rebuilds. This
                        takes effect if two nodes set it.
                      type: boolean
                    reachedAt:
                      description: Time at which the node was reached again. Unset while it is lost.
                      format: date-time
                      nullable: true
                      type: string
                  required:
                  - count
                  type: object
                description: Other nodes that this node has recently lost on the storage network, by name.
                type: object
              kernel:
                description: |-
                  Optional features of the NVMe host in the node's kernel. A feature is unset if it is unknown, for example because
                  the NVMe driver is not loaded.
                properties:
                  authentication:
                    description: Whether the kernel supports NVMe authentication (DH-HMAC-CHAP).
                    nullable: true
                    type: boolean
                  initiator:
                    description: The software that connects a host to the engine of a volume.
                    enum:
                    - kernel
                    - relay
                    - userspace
                    nullable: true
                    type: string
                  multipath:
                    description: Whether native NVMe multipath is active.
                    nullable: true
                    type: boolean
                type: object
              kubernetes:
                description: >-
                  State of the Kubernetes Node with the same name. Unset if there has never been
                  one.
                nullable: true
                properties:
                  cordoned:
                    description: Whether the node is cordoned. No new replicas are scheduled on a cordoned node.
                    type: boolean
                  deleted:
                    description: Whether the Kubernetes Node has been deleted.
                    type: boolean
                  zone:
                    description: Value of the label `topology.kubernetes.io/zone`. `spec.zone` overrides it.
                    type: string
                type: object
              metricsAddress:
                description: "Address of the manager's metrics: `IP:PORT`, or `https://IP:PORT` if they are served with TLS."
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              storageNetwork:
                description: >-
                  Other nodes that this node reaches on the storage network. Unset while the
                  node's agent is down.
                nullable: true
                properties:
                  address:
                    description: "`ip:port` at which the node's data plane answers probes. Unset while the data plane restarts."
                    type: string
                  completedRound:
                    description: Latest round of probes that this node has completed.
                    format: int64
                    minimum: 0.0
                    type: integer
                  peers:
                    additionalProperties:
                      description: Result of one node's probes of another node's data plane.
                      enum:
                      - reached
                      - refused
                      - unreachable
                      type: string
                    description: Result for each other node, by name. A node whose result is unknown is absent.
                    type: object
                  requestedRound:
                    description: Latest round of probes that this node has requested from all nodes.
                    format: int64
                    minimum: 0.0
                    type: integer
                type: object
              version:
                description: Version of the manager.
                type: string
              witness:
                description: >-
                  Whether the node has joined with `--witness` and has no disk. A witness runs no
                  engines and no backup jobs.
                type: boolean
            type: object
        required:
        - spec
        title: Node
        type: object
        x-kubernetes-validations:
        - message: "a disk can be removed only when its scheduling is disabled and it holds no replicas: evict it first"
          rule: "!has(oldSelf.spec.disks) || oldSelf.spec.disks.all(d, (has(self.spec.disks) && d in self.spec.disks) || (!oldSelf.spec.disks[d].allowScheduling && (!has(oldSelf.status) || !has(oldSelf.status.diskStatus) || !(d in oldSelf.status.diskStatus) || !has(oldSelf.status.diskStatus[d].scheduledReplicas) || size(oldSelf.status.diskStatus[d].scheduledReplicas) == 0)))"
    served: true
    storage: true
    subresources:
      status: {}
