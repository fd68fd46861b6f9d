# Every choice of the chart, away from its default.
image:
  registry: registry.example/storage
  tag: v1
  pullPolicy: Always
  pullSecrets: [one, two]
  digests:
    addax: sha256:1111111111111111111111111111111111111111111111111111111111111111
    addax-node: sha256:2222222222222222222222222222222222222222222222222222222222222222
    addax-spdk: sha256:3333333333333333333333333333333333333333333333333333333333333333
stateDir: /srv/addax
kubeletDir: /var/lib/k0s/kubelet
firstDiskSize: ""
settings: { fast-pod-failover: true, node-down-pod-deletion-policy: both, node-down-out-of-service-taint: true, rebuild-bandwidth-cluster-limit: 1000000 }
log: { filter: "info,addax_agent=debug", format: json }
hosts: [store-1]
agent: { updateStrategy: RollingUpdate, cores: "[2,3]", memoryMiB: 128, hugepages: true, diskDirs: [/mnt/a, /mnt/b] }
spdk: { enabled: true, cores: "[4-5]", reactorMode: interrupt, memoryMiB: 128, spdkMemoryMiB: 1024, hugepagesMiB: 2048 }
csi: { snapshotMetadata: { tlsSecret: metadata, caCert: pem }, snapshots: true, groupSnapshots: true, frontend: ublk, hostKeys: false, secretNamespaces: [keys], maxVolumes: 50, ephemeralMaxSize: 10GiB }
storageClass: { name: replicated, annotations: { example.org/tier: gold }, volumeBindingMode: WaitForFirstConsumer, isDefault: true, reclaimPolicy: Retain, parameters: { numberOfReplicas: 2, checksums: true } }
networkPolicy: { dnsPorts: [53], dnsTo: [{ ipBlock: { cidr: 192.0.2.53/32 } }], metricsFrom: [], extraEgress: [{ ports: [{ port: 4317 }] }] }
monitoring: { serviceMonitor: true, alerts: true, dashboard: true, tlsSecret: metrics, labels: { release: prometheus } }
backupTarget: { url: "s3://backups@us-east-1/", credentialSecret: s3 }
disks: { nvme: { nodeSelector: { pool: storage }, devices: ["/dev/disk/by-id/nvme-Example_*"], tags: [fast] } }
backupTargets: { offsite: { url: "s3://offsite@us-east-1/", credentialSecret: s3, pollIntervalSeconds: 0 } }
recurringJobs: { nightly: { task: backup, schedule: 0 1 * * *, groups: [default], retainSeconds: 1209600, backupTarget: offsite } }
extraObjects: [{ apiVersion: v1, kind: Secret, metadata: { name: s3 }, stringData: { AWS_ACCESS_KEY_ID: example } }]
commonLabels: { team: storage }
commonAnnotations: { example.org/owner: storage }
podLabels: { tier: system }
podAnnotations: { example.org/logs: json }
extraEnv: [{ name: TZ, value: UTC }]
nodes:
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{ key: rack, operator: In, values: [a] }]
          - matchExpressions: [{ key: rack, operator: In, values: [b] }]
ui: { enabled: true, tlsSecret: ui, ingress: { enabled: true, className: internal, host: addax.example.org, tlsSecret: public, annotations: { example.org/auth: sso } } }
