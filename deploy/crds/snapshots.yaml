apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: snapshots.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Snapshot
    plural: snapshots
    shortNames:
    - axsnap
    singular: snapshot
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.volume
      name: Volume
      type: string
    - jsonPath: .status.ready
      name: Ready
      type: boolean
    - jsonPath: .status.parent
      name: Parent
      type: string
    - description: bytes that the snapshot stores
      jsonPath: .status.allocatedBytes
      name: Allocated
      type: integer
    - jsonPath: .status.createdAt
      name: Created
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The contents of a volume at one point in time, stored on every replica that was
          in sync at that time.
        properties:
          spec:
            description: Desired state of the snapshot.
            properties:
              adoptedUUID:
                description: "Set by adoption: the UUID of a snapshot that the replicas already hold. No new snapshot is taken for this object."
                maxLength: 36
                type: string
              description:
                description: Free-form description of the snapshot.
                maxLength: 256
                type: string
              droppable:
                description: |-
                  Whether the snapshot is droppable. It then reserves no space, and a disk deletes it if a write would otherwise fail. Clearing
                  this field guarantees the snapshot on each disk that can reserve its space.
                type: boolean
              name:
                description: |-
                  Name of the snapshot within its volume, which the command line and the web UI show. Defaults to the name of the
                  object. Immutable.
                maxLength: 63
                pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                type: string
              quiesce:
                description: Preparation of a mounted file system for a snapshot.
                enum:
                - sync
                - freeze
                nullable: true
                type: string
              volume:
                description: Name of the volume. Immutable.
                maxLength: 52
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volume cannot change
                  rule: self == oldSelf
            required:
            - volume
            type: object
            x-kubernetes-validations:
            - message: name cannot change
              rule: >-
                has(self.name) == has(oldSelf.name) && (!has(self.name) || self.name ==
                oldSelf.name)
          status:
            description: Observed state of the snapshot.
            nullable: true
            properties:
              abandoned:
                description: >-
                  UUIDs of the most recent failed attempts. Any data that replicas hold under
                  these UUIDs is deleted.
                items:
                  maxLength: 36
                  minLength: 1
                  type: string
                maxItems: 16
                type: array
              allocatedBytes:
                description: "Data that the snapshot stores, in bytes: the maximum over all replicas. Its descendants can share it."
                format: int64
                minimum: 0.0
                type: integer
              attempt:
                description: Attempt that is in progress, or whose outcome is not known yet.
                nullable: true
                properties:
                  afterVersion:
                    default: 0
                    description: Version of the volume's snapshot tree when the attempt started.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  uuid:
                    description: >-
                      Unique UUID of the attempt. It becomes the snapshot's UUID if the attempt
                      succeeds.
                    maxLength: 36
                    minLength: 36
                    type: string
                required:
                - uuid
                type: object
              attempts:
                description: Number of attempts that have been started.
                format: int32
                maximum: 1000000000.0
                minimum: 0.0
                type: integer
              conditions:
                description: Conditions of the snapshot.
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
              createdAt:
                description: Time at which the snapshot was first observed in the membership record.
                format: date-time
                nullable: true
                type: string
              droppable:
                description: Whether the disk of any replica can drop the snapshot.
                type: boolean
              droppedBy:
                description: >-
                  Replicas that lack the snapshot because their disk has dropped it, or has no
                  free space for a copy.
                items:
                  maxLength: 63
                  type: string
                maxItems: 40
                type: array
              epoch:
                description: Epoch of the volume when the last attempt to take the snapshot began.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                type: integer
              error:
                description: Error of the last failed attempt.
                type: string
              freesBytes:
                description: Space that deleting the snapshot would free on each disk, in bytes.
                format: int64
                minimum: 0.0
                type: integer
              head:
                description: >-
                  UUID of the volume's head when the snapshot was taken. Empty if the volume had
                  never been reverted.
                maxLength: 63
                type: string
              headParent:
                description: UUID of the snapshot from which that head was created.
                maxLength: 63
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              parent:
                description: Name of the parent snapshot. Empty for the oldest snapshot.
                maxLength: 63
                type: string
              ready:
                default: false
                description: Whether the snapshot was taken and at least one replica holds it.
                type: boolean
              releasesBytes:
                description: >-
                  Promised space that deleting the snapshot would release at least on each disk,
                  in bytes.
                format: int64
                minimum: 0.0
                type: integer
              replicas:
                additionalProperties:
                  description: A replica that holds a snapshot.
                  properties:
                    allocatedBytes:
                      default: 0
                      description: Data that the snapshot stores on the replica, in bytes.
                      format: int64
                      minimum: 0.0
                      type: integer
                    reported:
                      default: false
                      description: |-
                        Whether the replica's agent has reported the snapshot. The membership record lists a replica before its agent
                        does.
                      type: boolean
                  type: object
                description: Replicas that hold the snapshot, by name.
                maxProperties: 40
                type: object
              retryAt:
                description: Earliest time of the next attempt.
                format: date-time
                nullable: true
                type: string
              size:
                description: Size of the volume when the snapshot was taken, in bytes.
                format: int64
                minimum: 0.0
                type: integer
              treeVersion:
                description: First version of the volume's snapshot tree that contains the snapshot.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                type: integer
              uuid:
                description: >-
                  UUID of the snapshot, which is the same on every replica. Unset until the
                  volume's membership record lists it.
                maxLength: 36
                type: string
            type: object
            x-kubernetes-validations:
            - message: uuid cannot change once it is set
              rule: "!has(oldSelf.uuid) || (has(self.uuid) && self.uuid == oldSelf.uuid)"
            - message: ready requires uuid to be set
              rule: "!has(self.ready) || !self.ready || has(self.uuid)"
            - message: attempt must be unset once the snapshot was taken
              rule: "!has(self.uuid) || !has(self.attempt)"
            - message: attempts must not decrease
              rule: "!has(oldSelf.attempts) || (has(self.attempts) && self.attempts >= oldSelf.attempts)"
        required:
        - spec
        title: Snapshot
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 63 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
