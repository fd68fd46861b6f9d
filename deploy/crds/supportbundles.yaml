apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: The state and the logs of all data planes at one time.
        properties:
          spec:
            description: What is asked for.
            properties:
              description:
                description: What has happened.
                maxLength: 1024
                type: string
              ttlSeconds:
                default: 86400
                description: Seconds after which a bundle that is ready is deleted.
                format: int64
                maximum: 2592000.0
                minimum: 1.0
                type: integer
            type: object
          status:
            description: How far it is.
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
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              parts:
                additionalProperties:
                  type: string
                description: The ConfigMaps with the nodes' parts, by the nodes' names.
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
