apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: A machine that holds copies of volumes and serves volumes.
        properties:
          spec:
            description: What the node should be.
            properties:
              allowScheduling:
                default: true
                description: Whether new copies may be placed on this node.
                type: boolean
              disks:
                additionalProperties:
                  description: |-
                    A disk of a node: an lvstore on a file, a block device or a remote namespace. The lvstore identifies the
                    disk, so `type`, `path` and `nvme` can be changed when the disk appears in another place.
                  properties:
                    allowScheduling:
                      default: true
                      description: Whether new copies may be placed on this disk.
                      type: boolean
                    create:
                      description: |-
                        Whether an empty device may be formatted. Otherwise the lvstore that is there is imported. Never is a device
                        formatted that holds anything, and never one in place of a disk that was known before.
                      type: boolean
                    device:
                      description: >-
                        Identity that the device must have, if it is no longer the one that it had at
                        first.
                      maxLength: 256
                      type: string
                    erase:
                      description: >-
                        Permission to destroy what the device holds, if it is just what had the
                        fingerprint that the status shows.
                      maxLength: 64
                      type: string
                    evictionRequested:
                      description: Whether the copies on this disk are to be moved to others.
                      type: boolean
                    nvme:
                      description: Where the remote namespace is, for type nvme.
                      nullable: true
                      properties:
                        nqn:
                          description: NVMe qualified name of the subsystem.
                          maxLength: 223
                          minLength: 4
                          type: string
                        nsid:
                          default: 1
                          description: Number of the namespace.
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
                          description: Its port.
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
                        Absolute path of the file or the block device; for a block device best one that stays the same, as those under
                        /dev/disk/by-id.
                      maxLength: 4096
                      minLength: 1
                      type: string
                    released:
                      description: |-
                        Whether the node closes the disk and gives up its lvstore, so that it can be imported on another node or under another name.
                        The replicas stay on the disk, and their objects follow it when it is imported.
                      type: boolean
                    size:
                      description: Size of a file that is to be made, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    storageReserved:
                      description: Bytes that are left to others.
                      format: int64
                      minimum: 0.0
                      type: integer
                    tags:
                      description: Tags that volumes can ask for with `diskSelector`.
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 64
                      type: array
                    type:
                      default: file
                      description: What the disk is on.
                      enum:
                      - file
                      - block
                      - nvme
                      type: string
                  type: object
                  x-kubernetes-validations:
                  - message: path is needed, or nvme for a disk of type nvme
                    rule: "self.type == 'nvme' ? has(self.nvme) : has(self.path)"
                  - message: a disk of type nvme has no path, and one of another type no nvme
                    rule: "self.type == 'nvme' ? !has(self.path) : !has(self.nvme)"
                  - message: only a file is made with a size
                    rule: self.type == 'file' || !has(self.size) || self.size == 0
                  - message: "evictionRequested needs allowScheduling: false"
                    rule: "!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling"
                description: The disks to use, by a name of your choice.
                maxProperties: 128
                type: object
              evictionRequested:
                description: Whether the copies on all its disks are to be moved to other nodes.
                type: boolean
              tags:
                description: Tags that volumes can ask for with `nodeSelector`.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              zone:
                description: "What it may fail together with: a rack, a room, an availability zone. Nodes without one are all in the same."
                maxLength: 63
                type: string
            type: object
            x-kubernetes-validations:
            - message: "evictionRequested needs allowScheduling: false"
              rule: "!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling"
          status:
            description: What the node is.
            nullable: true
            properties:
              agentAddress:
                description: "`ip:port` of the node's agent."
                type: string
              conditions:
                description: Facts about the node.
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
              diskStatus:
                additionalProperties:
                  description: What is known of a disk. All sizes are in bytes.
                  properties:
                    blockSize:
                      description: Bytes of a block of its lvols. Copies need 4096.
                      format: int32
                      minimum: 0.0
                      type: integer
                    clusterSize:
                      description: "Bytes of a cluster: copies take whole ones."
                      format: int64
                      type: integer
                    conditions:
                      description: Facts about the disk.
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
                    device:
                      description: Identity of the device that is there; empty when it has none of its own.
                      type: string
                    diskUUID:
                      description: UUID of the disk's lvstore; another one means another disk.
                      type: string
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
                      description: Fingerprint of what the device holds, when that keeps it from being formatted.
                      type: string
                    foundUUID:
                      description: UUID of the lvstore that was found at that place, while the disk is not ready.
                      type: string
                    lvstore:
                      description: Name of its lvstore.
                      type: string
                    noOvercommit:
                      description: >-
                        Whether no more may be promised than there is, because the node's data plane
                        reports a full disk as a broken one.
                      type: boolean
                    place:
                      description: >-
                        Path or remote namespace at which the node's agent looks for the disk. It
                        differs from the spec until a change is accepted.
                      type: string
                    scheduledReplicas:
                      additionalProperties:
                        format: int64
                        type: integer
                      description: The copies placed here, with their sizes.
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
                      description: Capacity.
                      format: int64
                      type: integer
                    storageOrphaned:
                      description: Space that orphaned replicas reserve.
                      format: int64
                      type: integer
                    storageScheduled:
                      default: 0
                      description: Sum of the sizes of the copies placed here.
                      format: int64
                      type: integer
                    storageSnapshots:
                      description: >-
                        Space that snapshots occupy. It counts against the same limit as the scheduled
                        replicas.
                      format: int64
                      type: integer
                    storageUnmanaged:
                      description: What lvols that are no copies of ours may take.
                      format: int64
                      type: integer
                    storageUsed:
                      description: Space that replicas and other lvols have allocated.
                      format: int64
                      type: integer
                    unmanaged:
                      additionalProperties:
                        description: An lvol on a disk that is no copy of ours.
                        properties:
                          size:
                            description: Its size, in bytes.
                            format: int64
                            type: integer
                          uuid:
                            description: Its UUID.
                            maxLength: 36
                            type: string
                        required:
                        - size
                        - uuid
                        type: object
                      description: Such lvols by name, the first ones. They are counted and never touched.
                      maxProperties: 64
                      type: object
                    unmanagedCount:
                      description: How many such lvols there are.
                      format: int32
                      minimum: 0.0
                      type: integer
                  type: object
                description: What is known of each disk.
                maxProperties: 128
                type: object
              kubernetes:
                description: What Kubernetes says of the node; absent when it never had one of this name.
                nullable: true
                properties:
                  cordoned:
                    description: "Whether it is cordoned: it gets no new copies."
                    type: boolean
                  gone:
                    description: Whether it was there and has been deleted.
                    type: boolean
                  zone:
                    description: >-
                      Its label `topology.kubernetes.io/zone`, which holds unless `spec.zone` is
                      given.
                    type: string
                type: object
              metricsAddress:
                description: "Address of the manager's metrics: `IP:PORT`, or `https://IP:PORT` if they are served with TLS."
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              version:
                description: Version of the manager.
                type: string
            type: object
        required:
        - spec
        title: Node
        type: object
        x-kubernetes-validations:
        - message: "a disk can be removed only when its scheduling is disabled and no copies are on it: evict it first"
          rule: "!has(oldSelf.spec.disks) || oldSelf.spec.disks.all(d, (has(self.spec.disks) && d in self.spec.disks) || (!oldSelf.spec.disks[d].allowScheduling && (!has(oldSelf.status) || !has(oldSelf.status.diskStatus) || !(d in oldSelf.status.diskStatus) || !has(oldSelf.status.diskStatus[d].scheduledReplicas) || size(oldSelf.status.diskStatus[d].scheduledReplicas) == 0)))"
    served: true
    storage: true
    subresources:
      status: {}
