apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: systemrestores.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: SystemRestore
    plural: systemrestores
    shortNames:
    - axsysr
    singular: systemrestore
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.systemBackup
      name: System Backup
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.volumes
      name: Volumes
      type: integer
    - jsonPath: .status.restoredVolumes
      name: Restored
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A request to restore the objects and volumes of a system backup.
        properties:
          spec:
            description: The system backup to restore.
            properties:
              instantRestore:
                description: |-
                  Whether hosts can use the volumes while their backups are copied in, as with `instantRestore` of a Volume. The
                  system restore is then complete when all volumes admit hosts.
                type: boolean
              systemBackup:
                description: Name of the SystemBackup. Immutable.
                maxLength: 63
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: systemBackup cannot change
                  rule: self == oldSelf
            required:
            - systemBackup
            type: object
          status:
            description: Observed state of the system restore.
            nullable: true
            properties:
              conditions:
                description: Conditions of the system restore.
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
              ownerID:
                description: Node whose agent downloaded the system backup.
                type: string
              restoredVolumes:
                description: Number of those volumes whose data is restored or loading.
                format: int32
                minimum: 0.0
                type: integer
              review:
                description: |-
                  Up to 100 items that an administrator should review, such as the backup targets and recurring jobs that were
                  created suspended.
                items:
                  type: string
                maxItems: 100
                type: array
              skipped:
                description: Up to 100 objects that were not restored, each with the reason.
                items:
                  type: string
                maxItems: 100
                type: array
              state:
                default: pending
                description: Lifecycle state of the system restore.
                enum:
                - pending
                - restoring
                - completed
                - failed
                type: string
              volumes:
                description: Number of volumes that this system restore created.
                format: int32
                minimum: 0.0
                type: integer
            type: object
        required:
        - spec
        title: SystemRestore
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be at most 63 characters
          rule: self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
