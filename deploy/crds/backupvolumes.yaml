apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: backupvolumes.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: BackupVolume
    plural: backupvolumes
    shortNames:
    - axbv
    singular: backupvolume
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.backupTarget
      name: Target
      type: string
    - jsonPath: .spec.volume
      name: Volume
      type: string
    - jsonPath: .status.backups
      name: Backups
      type: integer
    - jsonPath: .status.lastBackup
      name: Last Backup
      type: string
    - jsonPath: .status.lastBackupAt
      name: Last Backup At
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The backups of one volume in one backup target.
        properties:
          spec:
            description: The volume and its target.
            properties:
              backupTarget:
                description: Name of the BackupTarget. Immutable.
                maxLength: 63
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: backupTarget cannot change
                  rule: self == oldSelf
              verify:
                description: |-
                  One-time request to verify stored blocks, and to repair bad ones from the volume. The result appears in
                  `status.verify` with the same ID.
                nullable: true
                properties:
                  backup:
                    description: >-
                      Name in the store of the backup to verify. If empty, all backups of the volume
                      are verified.
                    maxLength: 253
                    type: string
                  id:
                    description: Unique ID of the request.
                    maxLength: 64
                    minLength: 1
                    type: string
                required:
                - id
                type: object
              volume:
                description: Name of the volume in the store. Immutable.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: volume cannot change
                  rule: self == oldSelf
            required:
            - backupTarget
            - volume
            type: object
          status:
            description: Observed state of the volume's backups.
            nullable: true
            properties:
              backups:
                default: 0
                description: Number of complete backups.
                format: int32
                minimum: 0.0
                type: integer
              conditions:
                description: Conditions of the volume's backups.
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
              lastBackup:
                description: |-
                  Name in the store of the newest complete backup. If the backups form several histories, it is the newest of the
                  history that was written last.
                type: string
              lastBackupAt:
                description: Time of the data in the newest complete backup.
                format: date-time
                nullable: true
                type: string
              ownerID:
                description: Node whose agent last read the volume's files in the store.
                type: string
              size:
                description: Size of the volume according to the store, in bytes.
                format: int64
                type: integer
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
        title: BackupVolume
        type: object
    served: true
    storage: true
    subresources:
      status: {}
