apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: systembackups.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: SystemBackup
    plural: systembackups
    shortNames:
    - axsysb
    singular: systembackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.backupTarget
      name: Target
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.volumes
      name: Volumes
      type: integer
    - jsonPath: .status.createdAt
      name: Created
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The objects of a cluster, stored in a backup target together with a backup of
          each volume.
        properties:
          spec:
            description: Destination and scope of the system backup.
            properties:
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
                description: >-
                  What happens to the stored system backup when this object is deleted. Defaults
                  to `Retain`.
                enum:
                - Retain
                - Delete
                type: string
              storedName:
                description: |-
                  Set by the backup controller: the name of a system backup that it found in the store. No new system backup is
                  made for this object.
                maxLength: 253
                type: string
              volumeBackups:
                default: always
                description: Which volumes are backed up first. Defaults to `always`.
                enum:
                - always
                - if-not-present
                - disabled
                type: string
            type: object
          status:
            description: Observed state of the system backup.
            nullable: true
            properties:
              conditions:
                description: Conditions of the system backup.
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
                description: Time at which the objects were read.
                format: date-time
                nullable: true
                type: string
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
              ownerID:
                description: Node whose agent uploaded the system backup.
                type: string
              state:
                default: pending
                description: Lifecycle state of the system backup.
                enum:
                - pending
                - inProgress
                - completed
                - failed
                - unavailable
                type: string
              storedUID:
                description: |-
                  UID of the SystemBackup that wrote the stored document. The object never stands for another document of the same
                  name.
                type: string
              version:
                description: Version of Addax that made the system backup.
                type: string
              volumes:
                description: Number of volumes in the system backup.
                format: int32
                minimum: 0.0
                type: integer
            type: object
        required:
        - spec
        title: SystemBackup
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be 2 to 63 lower-case letters, digits and '-', beginning and
            ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9][-a-z0-9]*[a-z0-9]$')
    served: true
    storage: true
    subresources:
      status: {}
