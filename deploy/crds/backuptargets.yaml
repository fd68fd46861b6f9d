apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: backuptargets.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: BackupTarget
    plural: backuptargets
    shortNames:
    - axbt
    singular: backuptarget
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.url
      name: URL
      type: string
    - jsonPath: .status.conditions[?(@.type=='Available')].status
      name: Available
      type: string
    - jsonPath: .status.lastSyncedAt
      name: Last Sync
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A server or directory that holds backups.
        properties:
          spec:
            description: Location of the backup store, and settings for new backups.
            properties:
              asOf:
                description: |-
                  Shows the store as it was at this time, by the clock of the server. The URL must name an S3 bucket that keeps
                  versions, and `readOnly` must be set.
                format: date-time
                nullable: true
                type: string
              compression:
                default: lz4
                description: >-
                  Compression of blocks. The first backup of a volume determines the method for
                  all later ones. Defaults to `lz4`.
                enum:
                - lz4
                - gzip
                - none
                type: string
              credentialSecret:
                description: |-
                  Name of the Secret with the credentials. The Secret has the same keys as in Longhorn, such as
                  `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_ENDPOINTS`.
                maxLength: 253
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
              encryptionSecret:
                description: |-
                  Name of the Secret whose entry `ADDAX_ENCRYPTION_KEY` holds a key of 64 hexadecimal digits. If it is set, agents
                  encrypt everything that they store, and Longhorn cannot read it. The name can change, but the field cannot be
                  added or removed. Without the key, no backup can be restored.
                maxLength: 253
                pattern: ^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$
                type: string
              importLimit:
                default: 5000
                description: |-
                  Maximum number of backups that listings import from the store. The cluster's own backups do not count. A fifth of
                  the value limits the volumes and the backups of each volume, and a twentieth limits the system backups and the
                  backing images. Defaults to 5000.
                format: int32
                maximum: 100000.0
                minimum: 20.0
                type: integer
              initialize:
                description: |-
                  Request to mark the store as initialized. Only in such a store does the absence of a backup let a claim with
                  automatic restore start empty. The request can stay in a manifest, because it is void after its time, and for any
                  other URL. A read-only target ignores it.
                nullable: true
                properties:
                  notAfter:
                    description: |-
                      Time after which the store is no longer initialized, so that a rebuilt cluster does not mistake a wrong server or
                      an unmounted directory for a new store. Choose a time shortly after the first installation.
                    format: date-time
                    type: string
                  url:
                    description: >-
                      URL of the store. The request applies only if it equals `spec.url`, so that a
                      later typo initializes nothing.
                    maxLength: 1024
                    minLength: 1
                    type: string
                required:
                - notAfter
                - url
                type: object
              mibPerSecond:
                description: >-
                  Bandwidth limit of each backup, restore and verification, in MiB per second. 0
                  means no limit.
                format: int32
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              objectLock:
                description: |-
                  Makes the backups of this cluster immutable. The URL must name an S3 bucket with object lock. Removing the field
                  lets existing locks expire.
                nullable: true
                properties:
                  mode:
                    description: Mode of the locks of new backups.
                    enum:
                    - governance
                    - compliance
                    type: string
                  periodSeconds:
                    description: |-
                      Time for which a new backup is locked, in seconds, from one hour to 3650 days. Rounding adds up to half of it.
                      The lock of a backup that still exists is extended when half of the period remains.
                    format: int32
                    maximum: 315360000.0
                    minimum: 3600.0
                    type: integer
                required:
                - mode
                - periodSeconds
                type: object
              pollIntervalSeconds:
                default: 300
                description: >-
                  Interval between listings of the store, in seconds. With 0, the store is listed
                  only on request. Defaults to 300.
                format: int32
                maximum: 604800.0
                minimum: 0.0
                type: integer
              readOnly:
                description: >-
                  Whether this cluster only lists and restores backups, and never creates,
                  repairs or deletes them.
                type: boolean
              suspend:
                description: |-
                  Whether the target is suspended. The cluster then neither accesses the store nor reads the Secret, and operations
                  that need the target wait. A system restore creates targets in this state.
                type: boolean
              sync:
                description: |-
                  Set this to a new value to list the store now. The value is copied to `status.lastSync` when the listing has
                  ended.
                maxLength: 64
                type: string
              url:
                description: |-
                  URL of the store: `s3://bucket@region/path`, `azblob://container@core.windows.net/path`, `nfs://host:/export`, or
                  `vfs:///directory` for a directory that every agent shares.
                maxLength: 1024
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: url must begin with s3://, azblob://, nfs:// or vfs://
                  rule: self.matches('^(s3|azblob|nfs|vfs)://')
            required:
            - url
            type: object
            x-kubernetes-validations:
            - message: >-
                encryptionSecret cannot be added or removed, because encrypted and unencrypted
                backups are separate stores; create another target
              rule: has(self.encryptionSecret) == has(oldSelf.encryptionSecret)
            - message: objectLock needs an s3:// URL
              rule: "!has(self.objectLock) || self.url.matches('^s3://')"
            - message: asOf needs an s3:// URL
              rule: "!has(self.asOf) || self.url.matches('^s3://')"
            - message: asOf needs readOnly, because the past cannot be changed
              rule: "!has(self.asOf) || (has(self.readOnly) && self.readOnly)"
          status:
            description: Observed state of the target.
            nullable: true
            properties:
              conditions:
                description: Conditions of the target.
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
              importedGeneration:
                description: |-
                  Value of `metadata.generation` at the start of the latest successful listing that the Backup and BackupVolume
                  objects reflect completely.
                format: int64
                type: integer
              initialized:
                description: Whether the latest successful listing found that the store is initialized.
                type: boolean
              lastSync:
                description: Latest value of `spec.sync` for which a listing has ended.
                type: string
              lastSyncedAt:
                description: Time at which the latest successful listing began.
                format: date-time
                nullable: true
                type: string
              lockError:
                description: Error of an object lock that cannot be set or extended.
                type: string
              lockedUntil:
                description: Earliest expiry time of the object locks that this cluster has to extend.
                format: date-time
                nullable: true
                type: string
              observedGeneration:
                description: >-
                  Value of `metadata.generation` at the start of the latest listing that has
                  ended.
                format: int64
                type: integer
              ownerID:
                description: Node whose agent last listed the store.
                type: string
            type: object
        required:
        - spec
        title: BackupTarget
        type: object
        x-kubernetes-validations:
        - message: >-
            metadata.name must be at most 63 lower-case letters, digits and '-', beginning
            and ending with a letter or digit
          rule: >-
            self.metadata.name.size() <= 63 &&
            self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
