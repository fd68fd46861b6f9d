apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumeattachments.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: VolumeAttachment
    plural: volumeattachments
    shortNames:
    - axva
    singular: volumeattachment
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.volume
      name: Volume
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Who wants a volume attached, and where. It has the volume's name.
        properties:
          spec:
            description: Who wants the volume, and where.
            properties:
              tickets:
                additionalProperties:
                  description: A wish to have the volume attached to a node.
                  properties:
                    nodeID:
                      description: The node wanted.
                      maxLength: 253
                      minLength: 1
                      type: string
                    parameters:
                      description: More about the wish.
                      properties:
                        allowedHosts:
                          description: NQNs of the hosts that may connect while this ticket holds the volume.
                          items:
                            maxLength: 223
                            minLength: 1
                            type: string
                          maxItems: 64
                          type: array
                        hostSecret:
                          description: >-
                            The Secret with the keys that these hosts have to show, unless the volume's
                            `hostSecrets` names another one.
                          maxLength: 253
                          pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                          type: string
                      type: object
                    type:
                      description: Who asks; it decides the priority.
                      enum:
                      - api
                      - csi-attacher
                      - maintenance
                      - snapshot-revert
                      type: string
                  required:
                  - nodeID
                  - type
                  type: object
                description: The wishes, by a name that their requester chose.
                maxProperties: 64
                type: object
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
            description: What became of the wishes.
            nullable: true
            properties:
              conditions:
                description: Facts about the attachment.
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
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              tickets:
                additionalProperties:
                  description: What became of a ticket.
                  properties:
                    message:
                      description: Why not, or since when it waits for what.
                      type: string
                    satisfied:
                      default: false
                      description: Whether the volume is attached as the ticket asks.
                      type: boolean
                  type: object
                description: What became of each ticket.
                maxProperties: 64
                type: object
            type: object
        required:
        - spec
        title: VolumeAttachment
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be the volume's name
          rule: self.metadata.name == self.spec.volume
    served: true
    storage: true
    subresources:
      status: {}
