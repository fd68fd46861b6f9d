apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: "The single writer of an attached volume: its mirror and its frontend, on one node."
        properties:
          spec:
            description: What the engine should be.
            properties:
              allowedHosts:
                description: NQNs of the hosts that may connect; nobody else may.
                items:
                  maxLength: 223
                  minLength: 1
                  type: string
                maxItems: 128
                type: array
              checksums:
                description: "Whether it keeps checksums: what the volume said when it was attached."
                type: boolean
              desireState:
                default: stopped
                description: Whether it should run.
                enum:
                - running
                - stopped
                type: string
              encryptReplicaTraffic:
                description: "Whether it reaches the replicas of other nodes by TLS: what the setting said when the volume was attached."
                type: boolean
              frontend:
                description: "How they reach it: what the volume said when it was attached."
                enum:
                - nvmf
                - nbd
                - ublk
                - vhost
                - none
                type: string
              image:
                description: The EngineImage of that process; empty for the node's.
                type: string
              isolated:
                description: Whether it has a process of its own.
                type: boolean
              maintenance:
                description: Whether the engine runs only for maintenance. It never admits a host.
                type: boolean
              nodeID:
                description: "The node it runs on. An engine does not move: the volume is detached and another engine made."
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: "nodeID cannot change: detach the volume first"
                  rule: self == oldSelf
              replicaAddresses:
                additionalProperties:
                  description: "Where an engine reaches a replica: its data by NVMe/TCP, and the agent that promotes it."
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
                description: >-
                  The replicas it should use, by name. A name that is taken away leaves the
                  volume's record first.
                maxProperties: 20
                type: object
              reservations:
                description: "Whether it offers them reservations: what the volume said when it was attached."
                type: boolean
              size:
                description: Size of the volume, in bytes.
                format: int64
                minimum: 1048576.0
                type: integer
                x-kubernetes-validations:
                - message: size cannot shrink
                  rule: self >= oldSelf
              terms:
                description: On what terms they are served.
                properties:
                  hostSecrets:
                    additionalProperties:
                      type: string
                    description: By the NQN of a host, the name of the Secret whose keys it has to show.
                    maxProperties: 128
                    type: object
                  qos:
                    description: The limits.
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
                type: object
              uuid:
                description: UUID of the volume's namespace.
                type: string
              volumeName:
                description: The volume it serves.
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
            description: What the engine is.
            nullable: true
            properties:
              accessError:
                description: Why a host is not let in, or not on the terms that are wanted.
                type: string
              allowedHosts:
                description: The hosts that may connect now.
                items:
                  type: string
                type: array
              conditions:
                description: Facts about the engine.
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
              currentState:
                default: stopped
                description: What is known of it.
                enum:
                - stopped
                - starting
                - running
                - stopping
                - error
                - unknown
                type: string
              endpoint:
                description: Where hosts connect.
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
                description: The epoch under which it serves.
                format: int64
                minimum: 0.0
                type: integer
              image:
                description: >-
                  The EngineImage of the process that it runs in; empty for the program that was
                  installed with the agent.
                type: string
              imageError:
                description: Why the image that is wanted does not run.
                type: string
              instanceManagerName:
                description: The instance manager that runs it.
                type: string
              message:
                description: One sentence on what it is doing or why it cannot.
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              path:
                description: Where a frontend that is for the node itself is.
                type: string
              staleRecord:
                description: It could not open the volume, since a copy knows more than the record.
                type: boolean
              replicaModes:
                additionalProperties:
                  description: An engine's view of one replica.
                  properties:
                    cause:
                      description: Why a replica left the in-sync set, or why its rebuild ended.
                      enum:
                      - OutOfSpace
                      - ConnectionLost
                      - Unresponsive
                      - IoError
                      - DataLost
                      - NoSource
                      - OperationMissed
                      nullable: true
                      type: string
                    message:
                      description: Why it is as it is.
                      type: string
                    mode:
                      description: What the engine does with it.
                      enum:
                      - RW
                      - WO
                      - LOST
                      - ERR
                      type: string
                    progressPercent:
                      description: How much of a rebuild is done, 0 to 100; only while it is rebuilt.
                      format: int32
                      maximum: 100.0
                      minimum: 0.0
                      nullable: true
                      type: integer
                  required:
                  - mode
                  type: object
                description: Its view of each replica.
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
                description: The replicas that this engine has found rolled back, by name.
                maxProperties: 64
                type: object
            type: object
        required:
        - spec
        title: Engine
        type: object
    served: true
    storage: true
    subresources:
      status: {}
