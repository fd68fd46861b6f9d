# values.schema.json describes and validates each value. docs/reference/chart.md is generated from it.
image:
  registry: localhost
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

stateDir: /var/lib/addax
kubeletDir: /var/lib/kubelet
firstDiskSize: 20GiB
settings: {}
log: { filter: info, format: text, otlpEndpoint: "" }
ports: { agent: 7450, data: 4420, nodeHealth: 7451 }
hosts: []
backupTarget: { url: "", credentialSecret: "" }

nodes:
  selector: { kubernetes.io/os: linux }
  tolerations: [{ operator: Exists }]
  priorityClassName: system-node-critical

controllers:
  selector: { kubernetes.io/os: linux }
  tolerations:
    - { key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule }
    - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30 }
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - { weight: 100, preference: { matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }] } }
  priorityClassName: system-cluster-critical

agent:
  updateStrategy: Automatic
  cores: ""
  memoryMiB: 64
  hugepages: false
  diskDirs: []
  storageNetwork: ""
  resources: { requests: { cpu: 250m, memory: 256Mi } }

spdk:
  enabled: false
  cores: ""
  reactorMode: polled
  memoryMiB: 64
  spdkMemoryMiB: 512
  hugepagesMiB: 1024
  resources: { requests: { cpu: "1", memory: 512Mi } }

manager:
  resources: { requests: { cpu: 50m, memory: 128Mi } }

clusterController:
  resources: { requests: { cpu: 20m, memory: 128Mi } }

ui:
  enabled: false
  tlsSecret: ""
  resources: { requests: { cpu: 10m, memory: 64Mi } }

csi:
  controllerReplicas: 2
  leaseSeconds: 15
  snapshots: auto
  groupSnapshots: auto
  snapshotMetadata: { tlsSecret: "", caCert: "" }
  frontend: auto
  hostKeys: true
  secretNamespaces: []
  maxVolumes: 0
  ephemeralMaxSize: ""
  resources: { requests: { cpu: 10m, memory: 32Mi } }

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
  snapshotMetadata: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
  livenessprobe: registry.k8s.io/sig-storage/livenessprobe:v2.20.0
  pause: registry.k8s.io/pause:3.10.2

storageClass:
  create: true
  isDefault: false
  reclaimPolicy: Delete
  parameters: {}

networkPolicy:
  create: true
  apiPorts: [443, 6443, 8443]
  metricsFrom:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  extraEgress: []

monitoring:
  serviceMonitor: false
  alerts: false
  dashboard: false
  labels: {}
  tlsSecret: ""
