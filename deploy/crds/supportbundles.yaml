apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: supportbundles.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: SupportBundle
    plural: supportbundles
    shortNames:
    - axsb
    singular: supportbundle
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .spec.description
      name: Description
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A request to collect the state and logs of all data planes.
        properties:
          spec:
            description: Parameters of the support bundle.
            properties:
              description:
                description: Description of the problem.
                maxLength: 1024
                type: string
              ttlSeconds:
                default: 86400
                description: >-
                  Time, in seconds, after which a completed bundle is deleted. Defaults to 86400
                  (one day).
                format: int64
                maximum: 2592000.0
                minimum: 1.0
                type: integer
            type: object
          status:
            description: Observed state of the support bundle.
            nullable: true
            properties:
              conditions:
                description: Conditions of the support bundle.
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
              parts:
                additionalProperties:
                  type: string
                description: Name of the ConfigMap with each node's data, by node name.
                type: object
            type: object
        required:
        - spec
        title: SupportBundle
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be at most 63 characters
          rule: self.metadata.name.size() <= 63
    served: true
    storage: true
    subresources:
      status: {}
