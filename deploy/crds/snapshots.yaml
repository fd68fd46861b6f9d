apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
    - description: what it alone holds, in bytes
      jsonPath: .status.allocatedBytes
      name: Allocated
      type: integer
    - jsonPath: .status.createdAt
      name: Taken
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: What a volume held at one moment, on every copy that was in sync then.
        properties:
          spec:
            description: What the snapshot should be.
            properties:
              adoptedUUID:
                description: "Set by adoption: the UUID of a snapshot that the replicas already hold. No new snapshot is taken for this object."
                maxLength: 36
                type: string
              description:
                description: What it is for, in the words of whoever asked for it.
                maxLength: 256
                type: string
              volume:
                description: The volume.
                maxLength: 52
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volume cannot change
                  rule: self == oldSelf
            required:
            - volume
            type: object
          status:
            description: What the snapshot is.
            nullable: true
            properties:
              abandoned:
                description: >-
                  UUIDs of the last attempts that came to nothing. Whatever replicas have under
                  these names is deleted.
                items:
                  maxLength: 36
                  minLength: 1
                  type: string
                maxItems: 16
                type: array
              allocatedBytes:
                description: Bytes that it alone holds, on the replica where these are most.
                format: int64
                minimum: 0.0
                type: integer
              attempt:
                description: The attempt that is under way, or whose outcome is not known yet.
                nullable: true
                properties:
                  afterVersion:
                    default: 0
                    description: Version of the volume's snapshot tree when it began.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  uuid:
                    description: "Its name, never used again: that of the snapshot, if it becomes one."
                    maxLength: 36
                    minLength: 36
                    type: string
                required:
                - uuid
                type: object
              attempts:
                description: How many attempts were begun.
                format: int32
                maximum: 1000000000.0
                minimum: 0.0
                type: integer
              conditions:
                description: Facts about the snapshot.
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
              createdAt:
                description: When it was seen in the record.
                format: date-time
                nullable: true
                type: string
              epoch:
                description: Epoch of the volume when the last attempt to take the snapshot began.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                type: integer
              error:
                description: Why the last attempt came to nothing.
                type: string
              head:
                description: >-
                  UUID of the head that the volume had then; empty when it was never reverted
                  before.
                maxLength: 63
                type: string
              headParent:
                description: UUID of the snapshot that this head began as.
                maxLength: 63
                type: string
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              parent:
                description: The snapshot before it, by name; empty for the oldest one that there is.
                maxLength: 63
                type: string
              ready:
                default: false
                description: Whether it was taken, and a replica has it.
                type: boolean
              replicas:
                additionalProperties:
                  description: A replica that has a snapshot.
                  properties:
                    allocatedBytes:
                      default: 0
                      description: Bytes that the snapshot alone holds there.
                      format: int64
                      minimum: 0.0
                      type: integer
                    seen:
                      default: false
                      description: >-
                        Whether the replica's agent has told of it. The record names replicas before
                        their agents do.
                      type: boolean
                  type: object
                description: The replicas that have it.
                maxProperties: 40
                type: object
              retryAt:
                description: When the next attempt may begin.
                format: date-time
                nullable: true
                type: string
              size:
                description: Size of the volume when it was taken, in bytes.
                format: int64
                minimum: 0.0
                type: integer
              treeVersion:
                description: Version of the volume's snapshot tree that names it first.
                format: int64
                maximum: 9007199254740991.0
                minimum: 0.0
                type: integer
              uuid:
                description: >-
                  Its identity, the same on every replica; absent until the volume's record has
                  named it.
                maxLength: 36
                type: string
            type: object
            x-kubernetes-validations:
            - message: uuid, once there, stays as it is
              rule: "!has(oldSelf.uuid) || (has(self.uuid) && self.uuid == oldSelf.uuid)"
            - message: only a snapshot with a uuid is ready
              rule: "!has(self.ready) || !self.ready || has(self.uuid)"
            - message: there are no attempts once the snapshot was taken
              rule: "!has(self.uuid) || !has(self.attempt)"
            - message: attempts never falls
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
