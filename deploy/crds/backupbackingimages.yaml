apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: backupbackingimages.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: BackupBackingImage
    plural: backupbackingimages
    shortNames:
    - axbbi
    singular: backupbackingimage
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.backingImage
      name: Image
      type: string
    - jsonPath: .spec.backupTarget
      name: Target
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.progress
      name: Progress
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The contents of a backing image, stored in a backup target.
        properties:
          spec:
            description: Source and destination of the backup.
            properties:
              backingImage:
                description: >-
                  Name of the BackingImage to back up or, if `imported` is set, of the image in
                  the store. Immutable.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: backingImage cannot change
                  rule: self == oldSelf
              backupTarget:
                default: default
                description: Name of the BackupTarget. Defaults to `default`. Immutable.
                maxLength: 63
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: backupTarget cannot change
                  rule: self == oldSelf
              deletionPolicy:
                default: Retain
                description: |-
                  What happens to the stored image when this object is deleted. Defaults to `Retain`. With `Delete`, the deletion
                  waits until no volume backup depends on the image.
                enum:
                - Retain
                - Delete
                type: string
              imported:
                default: false
                description: >-
                  Set by the backup controller if it found the image in the store. No new backup
                  is made for this object. Immutable.
                type: boolean
                x-kubernetes-validations:
                - message: imported cannot change
                  rule: self == oldSelf
              verify:
                description: |-
                  ID of a request to verify the stored blocks, and to repair them if the cluster has the image. Each new value
                  starts a verification.
                maxLength: 64
                type: string
            required:
            - backingImage
            type: object
          status:
            description: Observed state of the backup.
            nullable: true
            properties:
              checksum:
                description: SHA-512 checksum of the stored file, in hexadecimal.
                type: string
              completedAt:
                description: Time at which the backup was completed.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: Conditions of the backup.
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
              objectLock:
                description: >-
                  Lock that this cluster has given to every object that a restore needs, if the
                  target has `objectLock`.
                nullable: true
                properties:
                  mode:
                    description: Mode of the lock.
                    enum:
                    - governance
                    - compliance
                    type: string
                  retainUntil:
                    description: Time until which the objects cannot be deleted.
                    format: date-time
                    type: string
                required:
                - mode
                - retainUntil
                type: object
              origin:
                description: "Identifies the BackingImage that Addax backed up: the checksum of its source file, or else its UUID."
                type: string
              ownerID:
                description: Node whose agent uploads or uploaded the image.
                type: string
              progress:
                default: 0
                description: Progress in percent.
                format: int32
                maximum: 100.0
                minimum: 0.0
                type: integer
              size:
                description: Size of the stored file in bytes, before compression.
                format: int64
                type: integer
              state:
                default: pending
                description: Lifecycle state of the backup.
                enum:
                - pending
                - inProgress
                - completed
                - failed
                - unavailable
                type: string
              storedName:
                description: >-
                  Name of the image in the store. It has a suffix if the store already had a
                  different image with the same name.
                type: string
              verify:
                description: Status of the current or most recent verification.
                nullable: true
                properties:
                  badBlocks:
                    default: 0
                    description: Number of missing or corrupt blocks that could not be repaired.
                    format: int64
                    type: integer
                  checkedBlocks:
                    default: 0
                    description: Number of distinct blocks that were checked.
                    format: int64
                    type: integer
                  corruptBackups:
                    default: []
                    description: Names in the store of up to 100 backups that cannot be restored completely.
                    items:
                      type: string
                    type: array
                  error:
                    default: ""
                    description: Reason why the verification is delayed or, once it has ended, why it failed.
                    type: string
                  finished:
                    default: false
                    description: Whether the verification has ended.
                    type: boolean
                  id:
                    default: ""
                    description: ID of the request.
                    type: string
                  progress:
                    default: 0
                    description: Progress in percent.
                    format: int32
                    minimum: 0.0
                    type: integer
                  repairedBlocks:
                    default: 0
                    description: Number of missing or corrupt blocks that were repaired from the volume.
                    format: int64
                    type: integer
                type: object
            type: object
        required:
        - spec
        title: BackupBackingImage
        type: object
    served: true
    storage: true
    subresources:
      status: {}
