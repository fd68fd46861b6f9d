apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: orphans.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Orphan
    plural: orphans
    shortNames:
    - axo
    singular: orphan
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.volumeName
      name: Volume
      type: string
    - jsonPath: .spec.nodeID
      name: Node
      type: string
    - jsonPath: .spec.diskID
      name: Disk
      type: string
    - jsonPath: .status.conditions[?(@.type=='Retained')].reason
      name: Retained
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Replica data on a disk that has no Replica object.
        properties:
          spec:
            description: Location of the orphaned data, and the action to take on it.
            properties:
              adopt:
                description: |-
                  Set this to recreate the replica's volume from all of its orphans. It is reset when the Volume object has been created,
                  or when that is not possible.
                type: boolean
              deleteData:
                default: false
                description: |-
                  Set this to permanently delete the data. It is reset, and nothing is deleted, if a volume's membership record
                  lists the replica or the node is down. For a replica in the trash, it stays set.
                type: boolean
              diskID:
                description: Disk that holds the data. Immutable.
                maxLength: 253
                type: string
                x-kubernetes-validations:
                - message: diskID cannot change
                  rule: self == oldSelf
              nodeID:
                description: Node that holds the data. Immutable.
                maxLength: 253
                type: string
                x-kubernetes-validations:
                - message: nodeID cannot change
                  rule: self == oldSelf
              trash:
                description: >-
                  Set if the replica belongs to a volume in the trash. Its data is erased when it
                  expires or its space is needed.
                nullable: true
                properties:
                  period:
                    description: Time that the volume spends in the trash.
                    properties:
                      deletedAt:
                        description: Time at which the volume entered the trash.
                        format: date-time
                        type: string
                      expiresAt:
                        description: Time at which the volume is erased, unless its space is needed earlier.
                        format: date-time
                        type: string
                    required:
                    - deletedAt
                    - expiresAt
                    type: object
                  replica:
                    default: ""
                    description: Spec of the deleted Replica, as JSON.
                    type: string
                  restoredBy:
                    description: >-
                      UID of the Volume that has taken the replica out of the trash. The replica no
                      longer expires once this is set.
                    type: string
                  sources:
                    description: Replicas on the same disk with which this one shares data, nearest first.
                    items:
                      type: string
                    type: array
                  standby:
                    description: Whether the replica reserves space for the restore point of a standby volume.
                    type: boolean
                  uuid:
                    description: >-
                      UUID of the volume. A Volume with the same name and this `spec.adoption.uuid`
                      restores it.
                    type: string
                  volume:
                    description: The deleted Volume with its last membership record, as JSON.
                    type: string
                required:
                - period
                - uuid
                - volume
                type: object
              volumeName:
                description: Name of the volume to which the replica belonged. Immutable.
                maxLength: 63
                type: string
                x-kubernetes-validations:
                - message: volumeName cannot change
                  rule: self == oldSelf
            required:
            - diskID
            - nodeID
            - volumeName
            type: object
          status:
            description: Observed state of the orphan.
            nullable: true
            properties:
              conditions:
                description: Conditions of the orphan.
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
              label:
                description: Metadata that the replica stores on its disk. Unset until the node has read it.
                nullable: true
                properties:
                  description:
                    default: ""
                    description: Description of the volume and of the replica's snapshots, as JSON.
                    type: string
                  epoch:
                    default: 0
                    description: >-
                      Epoch of the last engine that the replica admitted, or 0 if no engine has used
                      it.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  head:
                    default: ""
                    description: UUID of the replica's head. Empty if the volume was never reverted.
                    type: string
                  headParent:
                    default: ""
                    description: UUID of the snapshot from which that head was created.
                    type: string
                  volumeUUID:
                    default: ""
                    description: UUID of the volume as hosts see it. Empty if the disk does not record it.
                    type: string
                type: object
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              size:
                default: 0
                description: Capacity of the replica, in bytes.
                format: int64
                type: integer
            type: object
        required:
        - spec
        title: Orphan
        type: object
    served: true
    storage: true
    subresources:
      status: {}
