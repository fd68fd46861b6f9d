apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: instancemanagers.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: InstanceManager
    plural: instancemanagers
    shortNames:
    - axim
    singular: instancemanager
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.nodeID
      name: Node
      type: string
    - jsonPath: .status.currentState
      name: State
      type: string
    - jsonPath: .status.address
      name: Address
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: The agent of one node, which owns the node's data plane, and what it runs.
        properties:
          spec:
            description: What the instance manager should be.
            properties:
              nodeID:
                description: The node it serves.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: nodeID cannot change
                  rule: self == oldSelf
            required:
            - nodeID
            type: object
          status:
            description: What the instance manager is.
            nullable: true
            properties:
              address:
                description: "`ip:port` of the agent's gRPC service."
                type: string
              apiVersion:
                description: Version of the agent's interface.
                format: int32
                minimum: 0.0
                type: integer
              conditions:
                description: Facts about the instance manager.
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
              currentState:
                default: stopped
                description: What is known of the agent.
                enum:
                - stopped
                - starting
                - running
                - stopping
                - error
                - unknown
                type: string
              dataPlane:
                description: Name and version of the data plane.
                type: string
              engineIncarnation:
                description: >-
                  Identity of the running data-plane process; another one means that it was
                  started again.
                type: string
              image:
                description: >-
                  The last EngineImage that has stayed up as the data plane; empty for the
                  program that was installed with the agent.
                type: string
              images:
                additionalProperties:
                  description: An EngineImage on a node.
                  properties:
                    message:
                      description: Why the node does not have it.
                      type: string
                    version:
                      description: What the program says that it is; empty when the node does not have it.
                      type: string
                  type: object
                description: The EngineImages that the node has, or cannot get.
                type: object
              instances:
                additionalProperties:
                  description: Something that an agent runs.
                  properties:
                    id:
                      description: Identity of this start of it.
                      type: string
                    kind:
                      description: Whether it is an engine or a replica.
                      enum:
                      - replica
                      - engine
                      type: string
                    message:
                      description: Why it is as it is.
                      type: string
                    state:
                      description: What is known of it.
                      enum:
                      - stopped
                      - starting
                      - running
                      - stopping
                      - error
                      - unknown
                      type: string
                  required:
                  - kind
                  - state
                  type: object
                description: The engines and replicas that the agent runs, by name.
                type: object
              ownerID:
                description: The node whose manager acts on this object.
                type: string
              version:
                description: Version of the agent.
                type: string
            type: object
        required:
        - spec
        title: InstanceManager
        type: object
    served: true
    storage: true
    subresources:
      status: {}
