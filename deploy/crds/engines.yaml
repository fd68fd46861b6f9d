apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: engines.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Engine
    plural: engines
    shortNames:
    - axe
    singular: engine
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
    - jsonPath: .status.epoch
      name: Epoch
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The single writer of an attached volume. It runs the volume's mirror and
          frontend on one node.
        properties:
          spec:
            description: Desired state of the engine.
            properties:
              accessPolicy:
                description: Access policy for the allowed hosts.
                properties:
                  handovers:
                    additionalProperties:
                      format: int64
                      minimum: 0.0
                      type: integer
                    description: >-
                      Maps a host NQN to the handover that the host has declared in the
                      VolumeAttachment's `devices`.
                    maxProperties: 128
                    type: object
                  hostSecrets:
                    additionalProperties:
                      type: string
                    description: Maps a host NQN to the name of the Secret with which the host must authenticate.
                    maxProperties: 128
                    type: object
                  qos:
                    description: QoS limits on host I/O.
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
                type: object
              allowedHosts:
                description: NQNs of the hosts that are allowed to connect. All other hosts are denied.
                items:
                  maxLength: 223
                  minLength: 1
                  type: string
                maxItems: 128
                type: array
              checksums:
                description: Whether checksums are enabled, copied from the Volume when it was attached.
                type: boolean
              desireState:
                default: stopped
                description: Whether the engine should be running or stopped.
                enum:
                - running
                - stopped
                type: string
              encryptReplicaTraffic:
                description: |-
                  Whether connections to replicas on other nodes use TLS, copied from the setting `replica-traffic-encryption`
                  when the volume was attached.
                type: boolean
              frontend:
                description: Frontend of the volume, copied from the Volume when it was attached.
                enum:
                - nvmf
                - rdma
                - nbd
                - ublk
                - vhost
                - none
                type: string
              image:
                description: EngineImage of the dedicated process. If empty, the node's image is used.
                type: string
              isolated:
                description: Whether the engine runs in a dedicated process.
                type: boolean
              maintenance:
                description: Whether the engine runs only for maintenance. It never admits a host.
                type: boolean
              nodeID:
                description: "Node on which the engine runs. Immutable: to move a volume, it is detached and a new engine is created."
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: "nodeID cannot change: detach the volume first"
                  rule: self == oldSelf
              reactors:
                description: >-
                  Number of reactors that the engine may use, copied from the Volume when it was
                  attached. Defaults to 1.
                format: int32
                minimum: 0.0
                type: integer
              replicaAddresses:
                additionalProperties:
                  description: "Addresses through which an engine reaches a replica: its NVMe/TCP subsystem, and the agent that activates it."
                  properties:
                    agent:
                      description: "`ip:port` of the agent of the replica's node."
                      type: string
                    nqn:
                      description: NVMe qualified name of the replica's subsystem.
                      type: string
                    traddr:
                      description: IP address of the replica's listener.
                      type: string
                    trsvcid:
                      description: TCP port of the replica's listener.
                      format: int32
                      maximum: 65535.0
                      minimum: 1.0
                      type: integer
                  required:
                  - agent
                  - nqn
                  - traddr
                  - trsvcid
                  type: object
                description: |-
                  Addresses of the replicas to use, by replica name. A replica that is removed here is first removed from the
                  membership record.
                maxProperties: 20
                type: object
              reservations:
                description: >-
                  Copied from the Volume when it was attached. If it is true, the engine admits
                  no NVMe host.
                type: boolean
              sectorSize:
                description: Logical sector size that hosts see, in bytes. Defaults to 4096.
                format: int32
                minimum: 0.0
                type: integer
              size:
                description: Size of the volume, in bytes.
                format: int64
                minimum: 1048576.0
                type: integer
                x-kubernetes-validations:
                - message: size cannot shrink
                  rule: self >= oldSelf
              uuid:
                description: UUID of the volume's namespace.
                type: string
              volumeName:
                description: Name of the volume that the engine serves. Immutable.
                maxLength: 52
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volumeName cannot change
                  rule: self == oldSelf
              writeThrough:
                description: Whether every write is durable before it is acknowledged.
                type: boolean
            required:
            - nodeID
            - size
            - volumeName
            type: object
          status:
            description: Observed state of the engine.
            nullable: true
            properties:
              accessError:
                description: Reason why a host is not admitted, or why the access policy is not in effect.
                type: string
              allowedHosts:
                description: NQNs of the hosts that are currently allowed to connect.
                items:
                  type: string
                type: array
              conditions:
                description: Conditions of the engine.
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
              connectedHosts:
                description: >-
                  NQNs of the hosts that are connected. While the engine's node does not respond,
                  this is the last known list.
                items:
                  type: string
                type: array
              currentState:
                default: stopped
                description: Current state of the engine.
                enum:
                - stopped
                - starting
                - running
                - stopping
                - error
                - unknown
                type: string
              deniedHosts:
                description: |-
                  NQNs of the allowed hosts that are denied until they have detached, because all replicas lost power while these
                  hosts had unflushed writes.
                items:
                  type: string
                type: array
              endpoint:
                description: NVMe/TCP address to which hosts connect.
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
              epoch:
                description: Epoch with which the engine opened the volume.
                format: int64
                minimum: 0.0
                type: integer
              facts:
                description: >-
                  Facts about the volume that the engine records on the replicas. Absent while
                  the volume is not open.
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
              image:
                description: >-
                  EngineImage of the engine's process. Empty for the executable that was
                  installed with the agent.
                type: string
              imageError:
                description: Reason why the requested image is not running.
                type: string
              instanceManagerName:
                description: Name of the InstanceManager that runs the engine.
                type: string
              message:
                description: Human-readable description of the engine's current activity or failure.
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              path:
                description: "Location of a node-local frontend: an NBD URI, a device path or a socket path."
                type: string
              replicaModes:
                additionalProperties:
                  description: State of one replica as seen by the engine.
                  properties:
                    cause:
                      description: Reason why a replica left the in-sync set, or why its rebuild ended.
                      enum:
                      - OutOfSpace
                      - ConnectionLost
                      - Unresponsive
                      - IoError
                      - DataLost
                      - NoSource
                      - OperationMissed
                      - Slow
                      nullable: true
                      type: string
                    message:
                      description: Human-readable explanation of the mode.
                      type: string
                    mode:
                      description: I/O mode of the replica.
                      enum:
                      - RW
                      - WO
                      - LOST
                      - ERR
                      type: string
                    progressPercent:
                      description: Rebuild progress, in percent. Set only during a rebuild.
                      format: int32
                      maximum: 100.0
                      minimum: 0.0
                      nullable: true
                      type: integer
                  required:
                  - mode
                  type: object
                description: State of each replica as seen by the engine, by replica name.
                maxProperties: 40
                type: object
              rollbacks:
                additionalProperties:
                  description: Evidence that a replica was restored to an earlier image.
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
                description: Replicas that this engine found rolled back, by name.
                maxProperties: 64
                type: object
              staleRecord:
                description: |-
                  Whether the engine failed to open the volume because the membership record is older than the metadata on a
                  replica.
                type: boolean
              unsupported:
                description: >-
                  Whether the volume cannot open because the node's data plane lacks a
                  capability, which `message` names.
                type: boolean
            type: object
        required:
        - spec
        title: Engine
        type: object
    served: true
    storage: true
    subresources:
      status: {}
