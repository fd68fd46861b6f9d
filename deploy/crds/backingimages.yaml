apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: backingimages.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: BackingImage
    plural: backingimages
    shortNames:
    - axbi
    singular: backingimage
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.size
      name: Size
      type: integer
    - jsonPath: .status.readyCopies
      name: Copies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A read-only disk image from which volumes are created as thin clones.
        properties:
          spec:
            description: Desired state of the backing image.
            properties:
              allowLocalAddresses:
                description: >-
                  Whether the URL and its redirects may lead to loopback, link-local and cloud
                  metadata addresses.
                type: boolean
              checksum:
                description: >-
                  Expected SHA-256 or SHA-512 checksum of the source file, in hexadecimal. If
                  empty, any contents are accepted.
                maxLength: 128
                pattern: ^([0-9a-f]{64}|[0-9a-f]{128})?$
                type: string
              diskSelector:
                description: Tags that a disk must have to receive a copy that no replica needs.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              minNumberOfCopies:
                default: 2
                description: >-
                  Number of nodes that keep a copy even if no volume uses the image there.
                  Defaults to 2.
                format: int32
                maximum: 20.0
                minimum: 1.0
                type: integer
              nodeSelector:
                description: Tags that a node must have to receive a copy that no replica needs.
                items:
                  maxLength: 63
                  minLength: 1
                  type: string
                maxItems: 64
                type: array
              sectorSize:
                description: |-
                  Logical sector size that the contents require, in bytes: 512 or 4096. If it is omitted, Addax sets it from the source
                  volume, the backup or a GUID partition table. If it remains unset, volumes default to 512 and may use either size.
                  Immutable once it is set.
                enum:
                - 512
                - 4096
                format: int32
                minimum: 0.0
                type: integer
                x-kubernetes-validations:
                - message: sectorSize cannot change once it is set
                  rule: self == oldSelf
              source:
                description: Source of the image's contents. Immutable.
                properties:
                  adopted:
                    description: UUID of contents that the disks already hold. `addax volume adopt` sets it.
                    maxLength: 36
                    minLength: 36
                    type: string
                  backup:
                    description: Backup of a backing image.
                    nullable: true
                    properties:
                      backupTarget:
                        default: default
                        description: Name of the BackupTarget. Defaults to `default`.
                        maxLength: 63
                        minLength: 1
                        type: string
                      name:
                        description: Name of the backing image in the store.
                        maxLength: 253
                        minLength: 1
                        type: string
                    required:
                    - name
                    type: object
                  snapshot:
                    description: Name of a snapshot whose contents are copied.
                    maxLength: 63
                    minLength: 1
                    type: string
                  upload:
                    description: Whether the file is uploaded from the command line.
                    type: boolean
                  url:
                    description: HTTP or HTTPS URL of a raw or qcow2 file.
                    maxLength: 4096
                    minLength: 1
                    type: string
                  volume:
                    description: Name of a volume whose current contents are copied.
                    maxLength: 52
                    minLength: 1
                    type: string
                type: object
                x-kubernetes-validations:
                - message: exactly one of url, upload, volume, snapshot, backup and adopted must be set
                  rule: "(has(self.url) ? 1 : 0) + (has(self.upload) && self.upload ? 1 : 0) + (has(self.volume) ? 1 : 0) + (has(self.snapshot) ? 1 : 0) + (has(self.backup) ? 1 : 0) + (has(self.adopted) ? 1 : 0) == 1"
                - message: source cannot change after the image is created
                  rule: self == oldSelf
            required:
            - source
            type: object
            x-kubernetes-validations:
            - message: sectorSize cannot be removed once it is set
              rule: "!has(oldSelf.sectorSize) || has(self.sectorSize)"
          status:
            description: Observed state of the backing image.
            nullable: true
            properties:
              allocatedBytes:
                description: Bytes that one copy occupies on its disk.
                format: int64
                type: integer
              import:
                description: Status of the import of a file or a backup.
                nullable: true
                properties:
                  checksum:
                    description: SHA-512 checksum of the source file, in hexadecimal.
                    type: string
                  error:
                    description: Reason why the import is delayed or failed.
                    type: string
                  failed:
                    description: Whether the import failed permanently.
                    type: boolean
                  nodeID:
                    description: Node whose agent fetches or receives the source file.
                    type: string
                  progress:
                    default: 0
                    description: Progress of the import in percent.
                    format: int32
                    minimum: 0.0
                    type: integer
                  snapshot:
                    description: Name of the temporary snapshot that holds the complete, verified contents.
                    type: string
                  virtualSize:
                    description: Exact size of the disk that the source file describes, in bytes.
                    format: int64
                    type: integer
                type: object
              message:
                description: Why the image is not ready, has too few copies, or cannot be deleted yet.
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              readyCopies:
                default: 0
                description: Number of complete copies that are available.
                format: int32
                minimum: 0.0
                type: integer
              size:
                description: >-
                  Size of the contents in bytes, rounded up to a multiple of 1 MiB. A volume must
                  be at least this large.
                format: int64
                type: integer
              state:
                default: pending
                description: State of the image.
                enum:
                - pending
                - ready
                - unavailable
                - failed
                type: string
              uuid:
                description: >-
                  UUID of the snapshot that holds the contents on every disk. It is set once,
                  when the first copy is complete.
                type: string
            type: object
        required:
        - spec
        title: BackingImage
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 40 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 40 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
