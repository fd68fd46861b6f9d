apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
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
        description: One version of the data plane, kept on every node beside the others.
        properties:
          spec:
            description: Which program it is.
            properties:
              program:
                description: >-
                  Where nodes find the program, until they have their copy. It runs with the
                  agents' rights.
                maxLength: 4096
                type: string
                x-kubernetes-validations:
                - message: binary must be the absolute path of a file whose name begins with addax-engine
                  rule: self.matches('^/(.*/)?addax-engine[^/]*$')
              sha256:
                description: SHA-256 of the program, in lower-case hexadecimal.
                maxLength: 64
                pattern: ^[0-9a-f]{64}$
                type: string
                x-kubernetes-validations:
                - message: "sha256 cannot change: another program is another image"
                  rule: self == oldSelf
            required:
            - program
            - sha256
            type: object
          status:
            description: What is known of the image.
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
              version:
                description: What the program says that it is.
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
