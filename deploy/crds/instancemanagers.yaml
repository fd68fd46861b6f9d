apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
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
        description: >-
          The agent of one node. It manages the node's data plane and reports the engines
          and replicas that run on it.
        properties:
          spec:
            description: Desired state of the instance manager.
            properties:
              nodeID:
                description: Node on which the agent runs. Immutable.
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
            description: Observed state of the instance manager.
            nullable: true
            properties:
              address:
                description: "`ip:port` of the agent's gRPC service."
                type: string
              apiVersion:
                description: Version of the agent's gRPC API.
                format: int32
                minimum: 0.0
                type: integer
              conditions:
                description: Conditions of the instance manager.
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
              currentState:
                default: stopped
                description: Current state of the agent.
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
              desiredImage:
                description: >-
                  The EngineImage that the agent was last asked to run; empty for the installed
                  binary.
                type: string
              engineIncarnation:
                description: Incarnation ID of the data-plane process. It changes when the process restarts.
                type: string
              hostListener:
                description: Addresses at which hosts reach the node's data-plane process.
                nullable: true
                properties:
                  discoveryPort:
                    description: Port of the discovery service.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    type: integer
                  traddr:
                    description: IP address.
                    type: string
                  trsvcid:
                    description: Port of the volume's subsystem.
                    format: int32
                    maximum: 65535.0
                    minimum: 1.0
                    type: integer
                required:
                - discoveryPort
                - traddr
                - trsvcid
                type: object
              image:
                description: |-
                  Last EngineImage that ran successfully as the data plane. Empty for the executable that was installed with the
                  agent.
                type: string
              images:
                additionalProperties:
                  description: Deployment status of an EngineImage on a node.
                  properties:
                    message:
                      description: Reason why the image is not deployed on the node.
                      type: string
                    version:
                      description: >-
                        Version that the executable reports. Empty if the image is not deployed on the
                        node.
                      type: string
                  type: object
                description: Deployment status of each EngineImage on the node, by name.
                type: object
              instances:
                additionalProperties:
                  description: An engine or a replica that an agent runs.
                  properties:
                    id:
                      description: Incarnation ID, which changes each time the instance starts.
                      type: string
                    kind:
                      description: Whether the instance is an engine or a replica.
                      enum:
                      - replica
                      - engine
                      type: string
                    message:
                      description: Human-readable explanation of the state.
                      type: string
                    state:
                      description: Current state of the instance.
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
                description: Node whose manager reconciles this object.
                type: string
              paths:
                additionalProperties:
                  description: A path as the agent of its node reports it.
                  properties:
                    message:
                      description: Why it has not.
                      type: string
                    ready:
                      description: Whether the data plane has applied the path.
                      type: boolean
                    withdrawal:
                      description: >-
                        The withdrawal that the node confirms. It has neither a standby path nor an
                        engine of another epoch.
                      nullable: true
                      properties:
                        epoch:
                          description: Epoch of the engine that performs the expansion.
                          format: int64
                          maximum: 9007199254740991.0
                          minimum: 0.0
                          type: integer
                        generation:
                          description: Generation of the Volume that requests the expansion.
                          format: int64
                          type: integer
                      required:
                      - epoch
                      - generation
                      type: object
                  type: object
                description: The paths that the agent offers for volumes with failover, by volume.
                type: object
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
