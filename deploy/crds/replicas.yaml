apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: One copy of a volume, on one disk of one node.
        properties:
          spec:
            description: What the replica should be.
            properties:
              adoptLvol:
                description: >-
                  The unmanaged lvol of its disk that became its data; see `spec.adoption.lvol`
                  of the Volume.
                maxLength: 63
                type: string
              confirmLoss:
                description: |-
                  Confirms that the deletion of this replica may lose snapshots that no other replica holds. `addax node rm` and
                  `addax disk remove --force` set it after asking.
                type: boolean
              fullCloneOf:
                description: >-
                  UUID of the snapshot that its data begins as, copied from replicas that have
                  it; then it rests on none. Empty for any other.
                maxLength: 36
                type: string
                x-kubernetes-validations:
                - message: fullCloneOf cannot change
                  rule: self == oldSelf
              desireState:
                default: stopped
                description: Whether it should run.
                enum:
                - running
                - stopped
                type: string
              diskID:
                description: |-
                  The disk that holds it, by its name on the node; empty until it has been scheduled. It changes only when the disk is
                  imported under another name.
                maxLength: 253
                type: string
              failedAt:
                description: When the engine put it out of use; empty while it is in use.
                format: date-time
                nullable: true
                type: string
              lastFailedAt:
                description: When it last failed; kept when it is used again.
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
                type: object
              lastHealthyAt:
                description: When it last became in sync.
                format: date-time
                nullable: true
                type: string
              nodeID:
                description: >-
                  The node that holds it; empty until it has been scheduled. It changes only when
                  the disk moves to another node.
                maxLength: 253
                type: string
              rebuildRetryCount:
                description: How often a rebuild of it has failed since it was last in sync.
                format: int32
                minimum: 0.0
                type: integer
              size:
                description: >-
                  The largest volume that it is to have room for, in bytes. How large the volume
                  is, its record says.
                format: int64
                minimum: 1048576.0
                type: integer
                x-kubernetes-validations:
                - message: size cannot shrink
                  rule: self >= oldSelf
              sources:
                description: |-
                  The snapshot that its data begins as, which another replica has on the same disk; then, nearest first, the
                  snapshots that the data of that replica itself rests on. Empty for a copy that begins empty.
                items:
                  description: A snapshot of a replica.
                  properties:
                    replica:
                      description: The replica that has it.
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
              volumeName:
                description: The volume it is a copy of.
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
            description: What the replica is.
            nullable: true
            properties:
              address:
                description: Where an engine connects.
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
                description: Facts about the replica.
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
              copying:
                description: The snapshot that it is getting from other replicas now.
                nullable: true
                properties:
                  message:
                    description: Why it does not go on.
                    type: string
                  percent:
                    default: 0
                    description: How much of the volume was gone through, in percent.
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
                description: What is known of it.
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
                  UUID of the lvstore in which it last ran. The replica follows this lvstore when
                  the disk moves.
                type: string
              fresh:
                description: >-
                  Whether no engine has ever used it, so that it holds no data of any volume;
                  absent until its agent has said so.
                nullable: true
                type: boolean
              instanceManagerName:
                description: The instance manager that runs it.
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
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
                  The largest volume that it has room for, in bytes, as its agent told last; 0
                  until then.
                format: int64
                minimum: 0.0
                type: integer
              snapshots:
                additionalProperties:
                  description: What a replica has under the name of a snapshot.
                  properties:
                    allocatedBytes:
                      default: 0
                      description: Bytes that it alone holds.
                      format: int64
                      minimum: 0.0
                      type: integer
                    copied:
                      description: "Whether it missed the snapshot and got it whole from others: then it has it, whatever the record lists."
                      type: boolean
                    deletionError:
                      description: Why the last attempt to delete the snapshot from this replica failed.
                      type: string
                  type: object
                description: >-
                  What it has under names of snapshots, as its agent told last; whether it
                  counts, the Snapshot objects say.
                maxProperties: 1024
                nullable: true
                type: object
              source:
                description: |-
                  UUID of the snapshot that its data began as, as its agent has told; empty for one that began empty, or is not
                  made yet.
                maxLength: 36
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
