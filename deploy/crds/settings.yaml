apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: settings.addax.io
spec:
  group: addax.io
  names:
    categories:
    - addax
    kind: Setting
    plural: settings
    shortNames:
    - axset
    singular: setting
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: effective value
      jsonPath: .status.value
      name: Value
      type: string
    - description: configured value; empty for the default
      jsonPath: .spec.value
      name: Requested
      type: string
    - jsonPath: .status.applied
      name: Applied
      type: boolean
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          A cluster-wide configuration value. The name of the object is the name of the
          setting.
        properties:
          spec:
            description: Desired value of the setting.
            properties:
              value:
                default: ""
                description: Value of the setting, as a string. If empty, the default applies.
                maxLength: 4096
                type: string
            type: object
          status:
            description: Observed state of the setting.
            nullable: true
            properties:
              applied:
                default: false
                description: Whether the configured value has taken effect on all nodes.
                type: boolean
              fromConfigMap:
                description: |-
                  Last value read from the ConfigMap `addax-settings`. The ConfigMap's value is applied whenever it changes, so a
                  manual change lasts until then.
                type: string
              message:
                description: Reason why the value has not taken effect yet.
                type: string
              ownerID:
                description: Node whose manager reconciles this object.
                type: string
              value:
                description: "Effective value: `spec.value` if it is set and valid, and otherwise the default."
                maxLength: 4096
                type: string
            type: object
        required:
        - spec
        title: Setting
        type: object
        x-kubernetes-validations:
        - message: >-
            concurrent-replica-rebuild-per-node-limit must be a whole number from 0 to 100,
            or empty for the default
          rule: >-
            self.metadata.name != 'concurrent-replica-rebuild-per-node-limit' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$')
            && int(self.spec.value) >= 0 && int(self.spec.value) <= 100)
        - message: >-
            default-engine-image must be a name of at most 63 lower-case letters, digits,
            '-' and '.', or empty for the default
          rule: >-
            self.metadata.name != 'default-engine-image' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value.matches('^[-.a-z0-9]{1,63}$')
        - message: >-
            default-replica-count must be a whole number from 1 to 20, or empty for the
            default
          rule: >-
            self.metadata.name != 'default-replica-count' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 1 && int(self.spec.value) <= 20)
        - message: engine-isolation must be one of node, volume, or empty for the default
          rule: >-
            self.metadata.name != 'engine-isolation' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['node', 'volume']
        - message: >-
            engine-upgrade-wait-seconds must be a whole number from 0 to 604800, or empty
            for the default
          rule: >-
            self.metadata.name != 'engine-upgrade-wait-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 604800)
        - message: fast-pod-failover must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'fast-pod-failover' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: >-
            hold-back-max-seconds must be a whole number from 0 to 3600, or empty for the
            default
          rule: >-
            self.metadata.name != 'hold-back-max-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 3600)
        - message: node-down-out-of-service-taint must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'node-down-out-of-service-taint' || !has(self.spec.value)
            || self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: >-
            node-down-pod-deletion-policy must be one of do-nothing, statefulset,
            deployment, both, or empty for the default
          rule: >-
            self.metadata.name != 'node-down-pod-deletion-policy' || !has(self.spec.value)
            || self.spec.value == '' || self.spec.value in ['do-nothing', 'statefulset',
            'deployment', 'both']
        - message: >-
            node-down-wait-seconds must be a whole number from 0 to 3600, or empty for the
            default
          rule: >-
            self.metadata.name != 'node-down-wait-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 3600)
        - message: >-
            node-drain-policy must be one of block-if-last-replica, evict-last-replica,
            evict-all, always-allow, or empty for the default
          rule: >-
            self.metadata.name != 'node-drain-policy' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['block-if-last-replica',
            'evict-last-replica', 'evict-all', 'always-allow']
        - message: >-
            node-drain-timeout-seconds must be a whole number from 1 to 604800, or empty
            for the default
          rule: >-
            self.metadata.name != 'node-drain-timeout-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 1 && int(self.spec.value) <= 604800)
        - message: >-
            node-lease-duration-seconds must be a whole number from 2 to 600, or empty for
            the default
          rule: >-
            self.metadata.name != 'node-lease-duration-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 2 && int(self.spec.value) <= 600)
        - message: >-
            node-lease-renew-seconds must be a whole number from 1 to 300, or empty for the
            default
          rule: >-
            self.metadata.name != 'node-lease-renew-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 1 && int(self.spec.value) <= 300)
        - message: offline-replica-rebuilding must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'offline-replica-rebuilding' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: orphan-auto-deletion must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'orphan-auto-deletion' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: >-
            orphan-auto-deletion-grace-seconds must be a whole number from 0 to 2592000, or
            empty for the default
          rule: >-
            self.metadata.name != 'orphan-auto-deletion-grace-seconds' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 2592000)
        - message: >-
            rebuild-bandwidth-cluster-limit must be a whole number from 0 to 1000000, or
            empty for the default
          rule: >-
            self.metadata.name != 'rebuild-bandwidth-cluster-limit' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 1000000)
        - message: >-
            rebuild-bandwidth-per-node-limit must be a whole number from 0 to 1000000, or
            empty for the default
          rule: >-
            self.metadata.name != 'rebuild-bandwidth-per-node-limit' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 1000000)
        - message: >-
            recovery-generation must be a whole number from 0 to 1000000, or empty for the
            default
          rule: >-
            self.metadata.name != 'recovery-generation' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 1000000)
        - message: >-
            replica-auto-balance must be one of disabled, least-effort, best-effort, or
            empty for the default
          rule: >-
            self.metadata.name != 'replica-auto-balance' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['disabled', 'least-effort', 'best-effort']
        - message: >-
            replica-auto-balance-disk-pressure-percentage must be a whole number from 1 to
            100, or empty for the default
          rule: >-
            self.metadata.name != 'replica-auto-balance-disk-pressure-percentage' ||
            !has(self.spec.value) || self.spec.value == '' ||
            (self.spec.value.matches('^[0-9]{1,9}$') && int(self.spec.value) >= 1 && int(self.spec.value) <= 100)
        - message: replica-disk-soft-anti-affinity must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'replica-disk-soft-anti-affinity' ||
            !has(self.spec.value) || self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: >-
            replica-replenishment-wait-interval must be a whole number from 0 to 86400, or
            empty for the default
          rule: >-
            self.metadata.name != 'replica-replenishment-wait-interval' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 86400)
        - message: replica-soft-anti-affinity must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'replica-soft-anti-affinity' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: replica-traffic-encryption must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'replica-traffic-encryption' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: replica-zone-soft-anti-affinity must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'replica-zone-soft-anti-affinity' ||
            !has(self.spec.value) || self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: slow-replica-ejection must be true or false, or empty for the default
          rule: >-
            self.metadata.name != 'slow-replica-ejection' || !has(self.spec.value) ||
            self.spec.value == '' || self.spec.value in ['true', 'false']
        - message: >-
            snapshot-max-count must be a whole number from 0 to 500, or empty for the
            default
          rule: >-
            self.metadata.name != 'snapshot-max-count' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') && int(self.spec.value)
            >= 0 && int(self.spec.value) <= 500)
        - message: >-
            storage-minimal-available-percentage must be a whole number from 0 to 100, or
            empty for the default
          rule: >-
            self.metadata.name != 'storage-minimal-available-percentage' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 100)
        - message: >-
            storage-over-provisioning-percentage must be a whole number from 0 to 10000, or
            empty for the default
          rule: >-
            self.metadata.name != 'storage-over-provisioning-percentage' ||
            !has(self.spec.value) || self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 10000)
        - message: >-
            storage-reserved-percentage-for-default-disk must be a whole number from 0 to
            100, or empty for the default
          rule: >-
            self.metadata.name != 'storage-reserved-percentage-for-default-disk' ||
            !has(self.spec.value) || self.spec.value == '' ||
            (self.spec.value.matches('^[0-9]{1,9}$') && int(self.spec.value) >= 0 && int(self.spec.value) <= 100)
        - message: >-
            trash-retention-seconds must be a whole number from 0 to 31536000, or empty for
            the default
          rule: >-
            self.metadata.name != 'trash-retention-seconds' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 31536000)
        - message: >-
            verify-interval-days must be a whole number from 0 to 3650, or empty for the
            default
          rule: >-
            self.metadata.name != 'verify-interval-days' || !has(self.spec.value) ||
            self.spec.value == '' || (self.spec.value.matches('^[0-9]{1,9}$') &&
            int(self.spec.value) >= 0 && int(self.spec.value) <= 3650)
    served: true
    storage: true
    subresources:
      status: {}
