# `make generated` copies the comments in this file from the descriptions in values.schema.json.

# Settings for the `addax`, `addax-node` and `addax-spdk` images.
image:
  # Registry and path prefix of the image names.
  registry: localhost
  # Image tag. If empty, the chart's `appVersion` is used.
  tag: ""
  # Digests of the images, such as `sha256:4f53...`. A digest takes precedence over the tag, so change it with every
  # upgrade.
  digests:
    # Digest of the image of the managers, the controllers and the UI.
    addax: ""
    # Digest of the image of the agents and the CSI node plugins.
    addax-node: ""
    # Digest of the image of the agents that run `addax-spdk`.
    addax-spdk: ""
  # Image pull policy of all containers.
  pullPolicy: IfNotPresent
  # Names of image pull Secrets.
  pullSecrets: []

# Directory on each node for the state of the agent and the CSI node plugin, and for the first disk. It must persist
# across reboots. Do not change it after installation.
stateDir: /var/lib/addax

# Root directory of the kubelet.
kubeletDir: /var/lib/kubelet

# Size of the sparse file in `stateDir` that becomes the first disk of a new node, such as `20Gi`. If it is empty, or if
# `disks` has an entry, no file is created.
firstDiskSize: 20Gi

# Disk selectors, by name, such as `nvme: { nodeSelector: { pool: storage }, devices: [/dev/disk/by-id/nvme-*] }`. When
# a selector first applies to a node, its unused blank devices are formatted, and those with an Addax disk are imported.
# Later devices need a confirmation. Removing a selector keeps its disks.
disks: {}

# Addax settings, by name, such as `fast-pod-failover: true`. `addax setting list` shows all of them. Managers are
# permitted to delete pods or taint nodes only if the corresponding setting is enabled here.
settings: {}

# Logging.
log:
  # Log filter, such as `info,addax_agent=debug,addax_jobs=debug`.
  filter: info
  # Log format.
  format: text

# Ports on the host network of each node.
ports:
  # gRPC port of the agent.
  agent: 7450
  # NVMe/TCP port. Volumes that run in a dedicated process use the next 1000 ports. `addax-spdk` serves replicas on the
  # port below it.
  data: 4420
  # Loopback port for the liveness probe of the CSI node plugin.
  nodeHealth: 7451

# Names of nodes that have no kubelet. The chart creates the service account `addax-host-NAME` for each.
hosts: []

# BackupTargets, by name. Each value is the object's spec, such as `default: { url: s3://bucket@region/path,
# credentialSecret: s3 }`. Removing an entry deletes the target, and keeps its backups in the store.
backupTargets: {}

# RecurringJobs, by name. Each value is the object's spec, such as `nightly: { task: backup, schedule: 0 1 * * *,
# groups: [default], retain: 14 }`. Removing an entry deletes the job, and keeps its snapshots and backups.
recurringJobs: {}

# Manifests of additional objects, such as the Secret of a backup target or an object from which another controller
# creates it. Their namespace defaults to `addax-system`.
extraObjects: []

# The older form of `backupTargets.default`. Do not set both.
backupTarget:
  # URL of the backup store. If empty, the chart creates no target.
  url: ""
  # Name of the Secret in `addax-system` that holds the credentials.
  credentialSecret: ""
  # Name of the Secret in `addax-system` that holds the encryption key. It cannot be added to an existing target.
  encryptionSecret: ""

# Labels of all objects of the chart, except pods and CustomResourceDefinitions.
commonLabels: {}

# Annotations of all objects of the chart, except pods and CustomResourceDefinitions.
commonAnnotations: {}

# Labels of all pods. A change replaces the agent pods.
podLabels: {}

# Annotations of all pods. A change replaces the agent pods.
podAnnotations: {}

# Additional environment variables of the Addax containers, each with `name` and either `value` or `valueFrom`. Sidecars
# do not receive them. A change replaces the agent pods.
extraEnv: []

# Security context of the unprivileged pods. Set a field to `null` to omit it. Without `runAsUser`, the cluster must
# assign a user other than root.
podSecurityContext: { runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }

# Omit the user and group IDs of `podSecurityContext`, and let the agents and CSI node plugins use the `privileged`
# security context constraint. `auto` does so if the cluster has the API `security.openshift.io`.
openShift: auto

# Fail if Pod Security admission would reject the privileged pods. If Helm cannot read the namespace's level, a
# short-lived pod tests it before the installation.
podSecurityCheck: true

# Placement of the managers, agents and CSI node plugins. Every node that stores or uses volumes needs all three.
nodes:
  # Node selector of the pods.
  selector: { kubernetes.io/os: linux }
  # Tolerations of the pods.
  tolerations: [{ operator: Exists }]
  # Affinity of the pods.
  affinity: {}
  # PriorityClass of the pods. If empty, none is set.
  priorityClassName: system-node-critical

# Placement of the CSI controller and the cluster controller. They have more permissions than the other pods, so run
# them on trusted nodes.
controllers:
  # Node selector of the pods.
  selector: { kubernetes.io/os: linux }
  # Tolerations of the pods.
  tolerations:
    - { key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule }
    - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30 }
  # Affinity of the pods. By default they prefer control-plane nodes.
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - { weight: 100, preference: { matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }] } }
  # PriorityClass of the pods. If empty, none is set.
  priorityClassName: system-cluster-critical

# Settings for the agents and their data planes.
agent:
  # How outdated agent pods are replaced, which pauses the node's volumes. With `Automatic`, the cluster controller
  # replaces them one node at a time while all attached volumes are healthy. With `OnDelete`, you delete them. With
  # `RollingUpdate`, Kubernetes replaces them without waiting for volumes.
  updateStrategy: Automatic
  # CPUs of the data plane, as a list such as `[2,3]`. If empty, half of the container's CPUs are used, and at most 8.
  cores: ""
  # Memory for the data plane's I/O buffers, in MiB or as a quantity, from `8Mi` to `64Gi`. `auto` selects 64 MiB per
  # CPU of the data plane, or 64 MiB in total on hugepages.
  memoryMiB: auto
  # Request the buffer memory as 2 MiB hugepages. The agent then cannot run on nodes without hugepages.
  hugepages: false
  # Host directories, in addition to `stateDir`, that may contain file-backed disks.
  diskDirs: []
  # Subnet, in CIDR notation, for the NVMe traffic of hosts and replicas. Each node needs exactly one address in it. If
  # empty, the node's own address is used.
  storageNetwork: ""
  # Resources of the agent container. A CPU limit slows down every volume, and reaching a memory limit kills the data
  # plane.
  resources: { requests: { cpu: 250m, memory: 256Mi } }

# Settings for the nodes whose data plane is `addax-spdk`. `agent.updateStrategy` and `agent.diskDirs` also apply to
# them.
spdk:
  # Run `addax-spdk` on the nodes with the label `addax.io/data-plane=spdk`. `make images-spdk` builds its image.
  enabled: false
  # CPUs of the reactors, as a list such as `[2,3]`. If empty, polled mode uses one CPU, and interrupt mode uses half of
  # the container's CPUs and at most 8.
  cores: ""
  # Whether the reactors poll continuously, which needs dedicated CPUs, or sleep while idle.
  reactorMode: polled
  # Memory for Addax's I/O buffers, in MiB or as a quantity, from `8Mi` to `64Gi`. `auto` selects 64 MiB per CPU of the
  # data plane, or 64 MiB in total on hugepages.
  memoryMiB: auto
  # Memory for SPDK's own pools, in MiB or as a quantity, from `320Mi` to `64Gi`.
  spdkMemoryMiB: 512
  # Amount of 2 MiB hugepages to request, in MiB or as a quantity such as `1Gi`. Each data-plane process needs
  # `memoryMiB` plus `spdkMemoryMiB`. 0 selects ordinary pages, which do not support PCIe disks.
  hugepagesMiB: 1024
  # Resources of the agent container. Request one CPU for each polled reactor.
  resources: { requests: { cpu: "1", memory: 512Mi } }

# Settings for the managers.
manager:
  # Resources of the manager container. Memory use increases with the number of volumes in the cluster.
  resources: { requests: { cpu: 50m, memory: 128Mi } }

# Settings for the cluster controller, which includes the backup controller.
clusterController:
  # Resources of the container. Memory use increases with the number of volumes and backups.
  resources: { requests: { cpu: 20m, memory: 128Mi } }
  # Resources of the guard pods and pull pods. Requests of zero satisfy a ResourceQuota, and fit on a full node.
  guardResources: { requests: { cpu: "0", memory: "0" } }

# The web UI.
ui:
  # Whether to run the UI, and to create the Roles `addax-viewer` and `addax-operator` for its users.
  enabled: false
  # Name of a TLS Secret for the Service `addax-ui`. If empty, there is no Service, and only `kubectl port-forward` can
  # reach the UI.
  tlsSecret: ""
  # An Ingress for the UI. It needs `ui.tlsSecret`, and the ingress controller must connect to the UI over HTTPS.
  ingress:
    # Create the Ingress.
    enabled: false
    # Name of the IngressClass. If empty, the cluster's default is used.
    className: ""
    # DNS name of the UI.
    host: ""
    # Name of a TLS Secret for `host`. If empty, `ui.tlsSecret` is used.
    tlsSecret: ""
    # Annotations of the Ingress.
    annotations: {}
  # Resource requests and limits of the container.
  resources: { requests: { cpu: 10m, memory: 64Mi } }

# Settings for the CSI driver.
csi:
  # Number of CSI controller pods.
  controllerReplicas: 2
  # Leader election lease duration of the sidecars, in seconds. Another pod takes over when the lease expires. A leader
  # exits if it cannot reach the API server for two thirds of this time.
  leaseSeconds: 15
  # Publish CSIStorageCapacity objects, so that Kubernetes does not schedule a pod whose new volume cannot be created.
  storageCapacity: true
  # Run the snapshotter sidecar. `auto` runs it if the cluster has the VolumeSnapshot API.
  snapshots: auto
  # Enable group snapshots. `auto` enables them if the cluster has the VolumeGroupSnapshot API.
  groupSnapshots: auto
  # Changed block tracking for backup applications. Requires the SnapshotMetadataService CRD.
  snapshotMetadata:
    # Secret with a TLS certificate for `addax-snapshot-metadata.addax-system`. If empty, the service is disabled.
    tlsSecret: ""
    # PEM certificate of the CA that issued the certificate in `tlsSecret`.
    caCert: ""
  # Frontend through which nodes access volumes. `auto` selects the best one that the kernel supports. `nbd` was removed
  # in version 0.3, and is rejected.
  frontend: auto
  # Authenticate nodes to volumes with DH-HMAC-CHAP keys. NVMe/TCP then needs a kernel that supports them.
  hostKeys: true
  # Namespaces, other than that of the PersistentVolumeClaim, in which a StorageClass may refer to Secrets.
  secretNamespaces: []
  # Maximum number of volumes attached to one node. 0 means no limit.
  maxVolumes: 0
  # Maximum size of an inline ephemeral volume, such as `10Gi`. Any user who can create pods can create such volumes. If
  # empty, they are disabled. Delete the CSIDriver `csi.addax.io` before you enable or disable them, because its modes
  # are immutable.
  ephemeralMaxSize: ""
  # Resources of each CSI driver container and each sidecar. A memory limit also applies to the NFS servers of the node
  # plugin, each of which can use 1 GiB.
  resources: { requests: { cpu: 10m, memory: 32Mi } }

# Third-party images. A reference may end in `@sha256:` and a digest.
sidecars:
  # Image of external-provisioner.
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  # Image of external-attacher.
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
  # Image of external-resizer.
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  # Image of external-snapshotter.
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
  # Image of external-snapshot-metadata.
  snapshotMetadata: registry.k8s.io/sig-storage/csi-snapshot-metadata:v1.1.0
  # Image of node-driver-registrar.
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
  # Image of livenessprobe.
  livenessprobe: registry.k8s.io/sig-storage/livenessprobe:v2.20.0
  # Image of the guard pods that block node drains.
  pause: registry.k8s.io/pause:3.10.2

# The StorageClass and, if snapshots are enabled, a VolumeSnapshotClass of the same name.
storageClass:
  # Create the classes.
  create: true
  # Name of the classes. A change deletes the old classes, whose existing claims can then no longer be expanded.
  name: addax
  # Annotations of the StorageClass.
  annotations: {}
  # Make the StorageClass the default of the cluster.
  isDefault: false
  # Whether a volume is deleted or retained when its PersistentVolumeClaim is deleted. Delete the StorageClass before
  # you change this value.
  reclaimPolicy: Delete
  # Whether a volume is created with its claim, or when its first pod is scheduled. Delete the StorageClass before you
  # change this value.
  volumeBindingMode: Immediate
  # StorageClass parameters. They are immutable in Kubernetes, so delete the StorageClass before you change them.
  parameters: {}

# NetworkPolicies for the pods that do not use the host network.
networkPolicy:
  # Create the NetworkPolicies.
  create: true
  # Ports of the API server, including both its Service port and its target port.
  apiPorts: [443, 6443, 8443]
  # UDP and TCP ports of the cluster's DNS servers. OpenShift uses 5353. If empty, DNS is not allowed.
  dnsPorts: [53, 5353]
  # NetworkPolicy peers that serve DNS. If empty, all destinations are allowed, which includes node-local caches.
  dnsTo: []
  # NetworkPolicy peers that may scrape metrics.
  metricsFrom:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  # Additional egress rules for these pods.
  extraEgress: []

# Integration with the Prometheus Operator and Grafana.
monitoring:
  # Create a ServiceMonitor.
  serviceMonitor: false
  # Create a PrometheusRule with the Addax alerts.
  alerts: false
  # URL of the directory `docs/runbooks` of this release, to which the `runbook_url` of each alert points.
  runbookUrl: docs/runbooks
  # Create a ConfigMap with the Grafana dashboard and the label `grafana_dashboard`.
  dashboard: false
  # Labels for the monitoring objects, so that Prometheus and Grafana select them.
  labels: {}
  # Secret with `ca.crt`, `tls.key` and a `tls.crt` for `addax-metrics.addax-system.svc`, with which metrics are served
  # over HTTPS. If empty, they are served over HTTP.
  tlsSecret: ""
