apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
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
        description: >-
          The attachment requests for a volume. The object has the same name as the
          volume.
        properties:
          spec:
            description: Attachment requests for the volume.
            properties:
              devices:
                additionalProperties:
                  description: Version of a volume's contents. Host writes do not change it.
                  properties:
                    generation:
                      description: Contents generation, which rises with each revert and restore.
                      format: int64
                      maximum: 9007199254740991.0
                      minimum: 0.0
                      type: integer
                    handover:
                      description: |-
                        The volume's latest handover between hosts when the device was connected. The CSI driver of version 0.1 omits it.
                        After another host has had the volume, this host is not admitted until it has removed the device and raised this number.
                      format: int64
                      maximum: 9007199254740991.0
                      minimum: 0.0
                      nullable: true
                      type: integer
                    initiator:
                      description: The initiator with which the host connects. Unset means `kernel`.
                      enum:
                      - kernel
                      - relay
                      - userspace
                      type: string
                    recoveryEpoch:
                      description: >-
                        Epoch of the last forced open, or of the last recovery that quarantined
                        replicas.
                      format: int64
                      maximum: 9007199254740991.0
                      minimum: 0.0
                      type: integer
                    singlePath:
                      description: >-
                        Whether the host's kernel lacks NVMe multipath, so that a move of the volume
                        removes the device.
                      type: boolean
                    uuid:
                      description: UUID of the volume.
                      maxLength: 64
                      type: string
                  required:
                  - uuid
                  type: object
                description: |-
                  Version of the volume's contents to which a host's block device was connected, by host NQN. `addax connect` and
                  the CSI driver set it. After the contents were replaced, the host is not admitted until it has removed that device.
                maxProperties: 128
                type: object
              mountFailures:
                additionalProperties:
                  type: string
                description: |-
                  Why a mount fails I/O until it is mounted again. The CSI node plugin sets the entry with the name of its node, and a
                  plain host sets the entry with its NQN.
                maxProperties: 128
                type: object
              tickets:
                additionalProperties:
                  description: A request to attach the volume to a node.
                  properties:
                    nodeID:
                      description: Node to which the volume should be attached.
                      maxLength: 253
                      minLength: 1
                      type: string
                    parameters:
                      description: Host access parameters of the ticket.
                      properties:
                        allowedHosts:
                          description: >-
                            NQNs of the hosts that are allowed to connect while the volume is attached for
                            this ticket.
                          items:
                            maxLength: 223
                            minLength: 1
                            type: string
                          maxItems: 64
                          type: array
                        failover:
                          description: |-
                            Whether the managers change `nodeID` to a node with an in-sync replica when the requested node is lost. The hosts
                            must then connect to the new address, as `addax connect` does. It has no effect while the device of an allowed host
                            has `singlePath`.
                          type: boolean
                        hostSecrets:
                          additionalProperties:
                            maxLength: 253
                            pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                            type: string
                          description: |-
                            Maps the NQN of a host in `allowedHosts` to the name of the Secret with which it must authenticate. An entry in
                            the volume's `hostSecrets` takes precedence.
                          maxProperties: 64
                          type: object
                        machine:
                          description: |-
                            The machine that has claimed this ticket, so that its clones do not connect. `addax connect` and `addax mount` set it to
                            a digest of the hardware, the boot ID and the host NQN, separated by spaces. It has no effect on other hosts.
                          maxLength: 320
                          type: string
                      type: object
                    type:
                      description: Type of the requester, which determines the ticket's priority.
                      enum:
                      - api
                      - csi-attacher
                      - maintenance
                      - snapshot-revert
                      - restore
                      type: string
                  required:
                  - nodeID
                  - type
                  type: object
                description: Attachment tickets, by a name that the requester chooses.
                maxProperties: 64
                type: object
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
          status:
            description: Observed state of the attachment requests.
            nullable: true
            properties:
              conditions:
                description: Conditions of the attachment.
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
                description: Node whose manager reconciles this object.
                type: string
              tickets:
                additionalProperties:
                  description: Status of an attachment ticket.
                  properties:
                    message:
                      description: Reason why the ticket is not satisfied.
                      type: string
                    satisfied:
                      default: false
                      description: Whether the volume is attached as the ticket requests.
                      type: boolean
                  type: object
                description: Status of each ticket, by name.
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
