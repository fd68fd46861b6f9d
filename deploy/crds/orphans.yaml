apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
    - jsonPath: .status.conditions[?(@.type=='Kept')].reason
      name: Kept
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Data of a replica that no Replica object speaks of.
        properties:
          spec:
            description: Where the data is, and what is to become of it.
            properties:
              adopt:
                description: |-
                  Set this to recreate the replica's volume from all of its orphans. It is reset when the Volume object has been created,
                  or when that is not possible.
                type: boolean
              deleteData:
                default: false
                description: |-
                  Whether the data is to be removed. That cannot be undone. The wish is taken back when a volume's record names the
                  replica, or its node is down.
                type: boolean
              diskID:
                description: The disk that holds it.
                maxLength: 253
                type: string
                x-kubernetes-validations:
                - message: diskID cannot change
                  rule: self == oldSelf
              nodeID:
                description: The node that holds it.
                maxLength: 253
                type: string
                x-kubernetes-validations:
                - message: nodeID cannot change
                  rule: self == oldSelf
              volumeName:
                description: The volume that it was a copy of.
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
            description: What is known of the data.
            nullable: true
            properties:
              conditions:
                description: Facts about it.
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
              label:
                description: >-
                  The state that the replica stores on its disk; absent until its node could read
                  the replica.
                nullable: true
                properties:
                  description:
                    default: ""
                    description: Description of the volume and of the replica's snapshots, as JSON.
                    type: string
                  epoch:
                    default: 0
                    description: Epoch of the last engine that it admitted; 0 if no engine has used it.
                    format: int64
                    maximum: 9007199254740991.0
                    minimum: 0.0
                    type: integer
                  head:
                    default: ""
                    description: UUID of its head; empty if the volume was never reverted.
                    type: string
                  headParent:
                    default: ""
                    description: UUID of the snapshot at which that head began.
                    type: string
                  volumeUUID:
                    default: ""
                    description: UUID of its volume as hosts see it; empty if the disk does not record it.
                    type: string
                type: object
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              size:
                default: 0
                description: The largest volume that it has room for, in bytes.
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
