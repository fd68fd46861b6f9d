# Made from the definitions of the settings by `make generated`. templates/checks.yaml validates `settings` with it.
concurrent-replica-rebuild-per-node-limit: { allowed: "a whole number from 0 to 100", pattern: '^[0-9]{1,9}$', min: 0, max: 100 }
default-engine-image: { allowed: "a name of at most 63 lower-case letters, digits, '-' and '.'", pattern: '^[-.a-z0-9]{1,63}$' }
default-replica-count: { allowed: "a whole number from 1 to 20", pattern: '^[0-9]{1,9}$', min: 1, max: 20 }
engine-isolation: { allowed: "one of node, volume", pattern: '^(node|volume)$' }
engine-upgrade-wait-seconds: { allowed: "a whole number from 0 to 604800", pattern: '^[0-9]{1,9}$', min: 0, max: 604800 }
fast-pod-failover: { allowed: "true or false", pattern: '^(true|false)$' }
hold-back-max-seconds: { allowed: "a whole number from 0 to 3600", pattern: '^[0-9]{1,9}$', min: 0, max: 3600 }
node-down-out-of-service-taint: { allowed: "true or false", pattern: '^(true|false)$' }
node-down-pod-deletion-policy: { allowed: "one of do-nothing, statefulset, deployment, both", pattern: '^(do-nothing|statefulset|deployment|both)$' }
node-down-wait-seconds: { allowed: "a whole number from 0 to 3600", pattern: '^[0-9]{1,9}$', min: 0, max: 3600 }
node-drain-policy: { allowed: "one of block-if-last-replica, evict-last-replica, evict-all, always-allow", pattern: '^(block-if-last-replica|evict-last-replica|evict-all|always-allow)$' }
node-drain-timeout-seconds: { allowed: "a whole number from 1 to 604800", pattern: '^[0-9]{1,9}$', min: 1, max: 604800 }
node-lease-duration-seconds: { allowed: "a whole number from 2 to 600", pattern: '^[0-9]{1,9}$', min: 2, max: 600 }
node-lease-renew-seconds: { allowed: "a whole number from 1 to 300", pattern: '^[0-9]{1,9}$', min: 1, max: 300 }
offline-replica-rebuilding: { allowed: "true or false", pattern: '^(true|false)$' }
orphan-auto-deletion: { allowed: "true or false", pattern: '^(true|false)$' }
orphan-auto-deletion-grace-seconds: { allowed: "a whole number from 0 to 2592000", pattern: '^[0-9]{1,9}$', min: 0, max: 2592000 }
rebuild-bandwidth-cluster-limit: { allowed: "a whole number from 0 to 1000000", pattern: '^[0-9]{1,9}$', min: 0, max: 1000000 }
rebuild-bandwidth-per-node-limit: { allowed: "a whole number from 0 to 1000000", pattern: '^[0-9]{1,9}$', min: 0, max: 1000000 }
recovery-generation: { allowed: "a whole number from 0 to 1000000", pattern: '^[0-9]{1,9}$', min: 0, max: 1000000 }
replica-auto-balance: { allowed: "one of disabled, least-effort, best-effort", pattern: '^(disabled|least-effort|best-effort)$' }
replica-auto-balance-disk-pressure-percentage: { allowed: "a whole number from 1 to 100", pattern: '^[0-9]{1,9}$', min: 1, max: 100 }
replica-disk-soft-anti-affinity: { allowed: "true or false", pattern: '^(true|false)$' }
replica-replenishment-wait-interval: { allowed: "a whole number from 0 to 86400", pattern: '^[0-9]{1,9}$', min: 0, max: 86400 }
replica-soft-anti-affinity: { allowed: "true or false", pattern: '^(true|false)$' }
replica-traffic-encryption: { allowed: "true or false", pattern: '^(true|false)$' }
replica-zone-soft-anti-affinity: { allowed: "true or false", pattern: '^(true|false)$' }
slow-replica-ejection: { allowed: "true or false", pattern: '^(true|false)$' }
snapshot-max-count: { allowed: "a whole number from 0 to 500", pattern: '^[0-9]{1,9}$', min: 0, max: 500 }
storage-minimal-available-percentage: { allowed: "a whole number from 0 to 100", pattern: '^[0-9]{1,9}$', min: 0, max: 100 }
storage-over-provisioning-percentage: { allowed: "a whole number from 0 to 10000", pattern: '^[0-9]{1,9}$', min: 0, max: 10000 }
storage-reserved-percentage-for-default-disk: { allowed: "a whole number from 0 to 100", pattern: '^[0-9]{1,9}$', min: 0, max: 100 }
trash-retention-seconds: { allowed: "a whole number from 0 to 31536000", pattern: '^[0-9]{1,9}$', min: 0, max: 31536000 }
verify-interval-days: { allowed: "a whole number from 0 to 3650", pattern: '^[0-9]{1,9}$', min: 0, max: 3650 }
