apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: sharemanagers.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: ShareManager
    plural: sharemanagers
    shortNames:
    - axsm
    singular: sharemanager
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.ownerID
      name: Node
      type: string
    - jsonPath: .spec.address
      name: Address
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The NFS export of a volume's file system. The object has the same name as the
          volume.
        properties:
          spec:
            description: The file system to export, its address and its clients.
            properties:
              address:
                description: IP address of the Service that clients mount. Immutable.
                maxLength: 45
                minLength: 2
                pattern: ^[0-9a-fA-F:.]+$
                type: string
                x-kubernetes-validations:
                - message: address cannot change
                  rule: self == oldSelf
              clients:
                additionalProperties:
                  description: A client of a share.
                  properties:
                    addresses:
                      description: IP addresses, or networks in CIDR notation, from which the client connects.
                      items:
                        maxLength: 49
                        minLength: 2
                        type: string
                      maxItems: 32
                      type: array
                    readOnly:
                      description: Whether the server denies writes from this client.
                      type: boolean
                  required:
                  - addresses
                  type: object
                description: >-
                  Clients that may mount the share, by name. Without clients, the server stops
                  and the volume is detached.
                maxProperties: 1024
                type: object
              encrypted:
                description: >-
                  Whether the volume is encrypted with LUKS. Only a node that has the passphrase
                  can then serve it.
                type: boolean
              floating:
                description: |-
                  Removed in version 0.3. The field is accepted so that stored objects stay readable, but no node serves a share that
                  sets it.
                type: boolean
              fsType:
                description: |-
                  File system of the volume: ext4 or xfs. If it is empty, a blank volume is formatted with XFS, or with ext4 if it is
                  smaller than 300 MiB or has `mkfsOptions`.
                maxLength: 8
                pattern: ^(ext4|xfs)?$
                type: string
              mkfsOptions:
                description: Options for creating the file system, as in the StorageClass.
                items:
                  maxLength: 256
                  type: string
                maxItems: 64
                type: array
              port:
                description: TCP port that clients mount. Immutable.
                format: int32
                maximum: 65535.0
                minimum: 1.0
                type: integer
                x-kubernetes-validations:
                - message: port cannot change
                  rule: self == oldSelf
            required:
            - address
            - port
            type: object
          status:
            description: Observed state of the share.
            nullable: true
            properties:
              clients:
                default: []
                description: Names of the clients that the running server admits.
                items:
                  type: string
                type: array
              draining:
                default: false
                description: Whether the serving node is cordoned and waits for a successor.
                type: boolean
              heartbeat:
                default: 0
                description: >-
                  Counter that the serving node increments every few seconds. Another node takes
                  over when it stops changing.
                format: int64
                type: integer
              message:
                default: ""
                description: The most recent failure. Empty while the share is healthy.
                type: string
              ownerID:
                default: ""
                description: Node that serves the share. Empty if there is none.
                type: string
              port:
                default: 0
                description: >-
                  TCP port on which the server listens. It differs from `spec.port` if that port
                  is in use on the node.
                format: int32
                maximum: 65535.0
                minimum: 0.0
                type: integer
              size:
                default: 0
                description: Size of the volume when its file system was last expanded, in bytes.
                format: int64
                type: integer
              state:
                default: stopped
                description: State of the share.
                enum:
                - stopped
                - starting
                - running
                type: string
              successor:
                default: ""
                description: Node that has offered to take over from a cordoned node.
                type: string
            type: object
        required:
        - spec
        title: ShareManager
        type: object
    served: true
    storage: true
    subresources:
      status: {}
