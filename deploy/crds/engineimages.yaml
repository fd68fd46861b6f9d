apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: engineimages.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: EngineImage
    plural: engineimages
    shortNames:
    - axei
    singular: engineimage
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.version
      name: Version
      type: string
    - jsonPath: .status.conditions[?(@.type=='Deployed')].status
      name: Deployed
      type: string
    - jsonPath: .status.conditions[?(@.type=='InUse')].status
      name: In Use
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          One version of the data plane. Every node stores it alongside the other
          versions.
        properties:
          spec:
            description: Executable of the engine image.
            properties:
              binary:
                description: >-
                  Absolute path from which each node copies the executable. The executable runs
                  with the privileges of the agent.
                maxLength: 4096
                type: string
                x-kubernetes-validations:
                - message: binary must be the absolute path of a file whose name begins with addax-engine
                  rule: self.matches('^/(.*/)?addax-engine[^/]*$')
              sha256:
                description: SHA-256 digest of the executable, in lower-case hexadecimal. Immutable.
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
                type: string
                x-kubernetes-validations:
                - message: "sha256 cannot change: create a new EngineImage for a different executable"
                  rule: self == oldSelf
            required:
            - binary
            - sha256
            type: object
          status:
            description: Observed state of the engine image.
            nullable: true
            properties:
              conditions:
                description: Conditions of the engine image.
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
              version:
                description: Version that the executable reports.
                type: string
            type: object
        required:
        - spec
        title: EngineImage
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be at most 63 characters
          rule: self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
