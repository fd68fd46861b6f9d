# Made from the chart by `make generated`. Needs namespace.yaml and crds/ first (docs/INSTALL.md).
---
# Source: addax/templates/network-policies.yaml
# Agents and node plugins are on the nodes' own network, which policies do not cover: docs/INSTALL.md names their ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: addax
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  podSelector: { matchLabels: { app.kubernetes.io/part-of: addax } }
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{ port: 443 }, { port: 6443 }, { port: 8443 }, ]
---
# Source: addax/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: addax-manager
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  policyTypes: [Ingress, Egress]
  ingress:
    # No selector can name the API server.
    - ports: [{ port: webhook }]
    - { ports: [{ port: metrics }], from: [{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}}}] }
  egress: [{ ports: [{ port: 7450 }] }]
---
# Source: addax/templates/agent.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: addax-agent
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/csi-controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: addax-csi-controller
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/csi-node.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: addax-csi-node
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/manager.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: addax-manager
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/steward.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: addax-steward
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/manager.yaml
# Managers fill it. It is here so that it goes with the release.
apiVersion: v1
kind: Secret
metadata:
  name: addax-webhook
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/steward.yaml
# The steward fills it, so that no key is in a manifest or in Helm's records.
apiVersion: v1
kind: Secret
metadata:
  name: addax-node
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
---
# Source: addax/templates/classes.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: addax
  annotations: { storageclass.kubernetes.io/is-default-class: "false" }
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: Delete
parameters: { }
---
# Source: addax/templates/csi-controller.yaml
# What the sidecars need. Secrets of other namespaces are read by kubelets alone.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: addax-csi-controller }
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: ["", events.k8s.io], resources: [events], verbs: [create, update, patch] }
  - { apiGroups: [storage.k8s.io], resources: [csinodes, storageclasses, volumeattributesclasses], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch] }
  # The provisioner looks at these two whether or not there is a snapshotter.
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: addax-manager }
rules:
  - { apiGroups: [""], resources: [nodes, persistentvolumes, pods], verbs: [list, watch] }
  # To put the webhooks' authority in.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [addax-webhook]
    verbs: [get, list, watch, update]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [recurringjobs.addax.io]
    verbs: [get, list, watch, update]
---
# Source: addax/templates/steward.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: addax-steward }
rules: [{ apiGroups: [""], resources: [nodes], verbs: [get] }]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: addax-csi-controller }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-csi-controller }
subjects: [{ kind: ServiceAccount, name: addax-csi-controller, namespace: addax-system }]
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: addax-manager }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-manager }
subjects: [{ kind: ServiceAccount, name: addax-manager, namespace: addax-system }]
---
# Source: addax/templates/steward.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: addax-steward }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-steward }
subjects: [{ kind: ServiceAccount, name: addax-steward, namespace: addax-system }]
---
# Source: addax/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: addax-agent
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
rules:
  # The agent updates membership records by compare-and-swap, and checks where a replica belongs.
  - { apiGroups: [addax.io], resources: [replicas, volumes], verbs: [get] }
  - { apiGroups: [addax.io], resources: [volumes/status], verbs: [patch, update] }
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: addax-csi-controller
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
rules:
  - { apiGroups: [addax.io], resources: [snapshots, volumes], verbs: [get, list, create, patch, delete] }
  - { apiGroups: [addax.io], resources: [volumeattachments], verbs: [get, list, patch] }
  - { apiGroups: [addax.io], resources: [nodes], verbs: [get, list] }
  - { apiGroups: [addax.io], resources: [engines], verbs: [get] }
  - { apiGroups: [addax.io], resources: [replicas, settings], verbs: [list] }
  # By which node plugins register.
  - { apiGroups: [""], resources: [secrets], verbs: [get] }
  # The sidecars' elections.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
---
# Source: addax/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: addax-csi-node
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
rules:
  - { apiGroups: [addax.io], resources: [volumes], verbs: [get, list, watch, patch] }
  - { apiGroups: [addax.io], resources: [nodes, volumeattachments], verbs: [get] }
  # Its registration, with its keys. Some API servers let only those name an owner who may delete.
  - { apiGroups: [""], resources: [secrets], verbs: [get, list, watch, create, patch, delete] }
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: addax-manager
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
rules:
  - { apiGroups: [addax.io], resources: ["engines","instancemanagers","nodes","orphans","replicas","settings","snapshots","volumeattachments","volumes","engineimages","recurringjobs","supportbundles"], verbs: [get, list, watch, patch, delete] }
  - { apiGroups: [addax.io], resources: ["engines","instancemanagers","nodes","orphans","replicas","settings","snapshots","volumeattachments","volumes"], verbs: [create] }
  - { apiGroups: [addax.io], resources: [engines/status, instancemanagers/status, nodes/status, orphans/status, replicas/status, settings/status, snapshots/status, volumeattachments/status, volumes/status, engineimages/status, recurringjobs/status, supportbundles/status], verbs: [patch] }
  # Where the API server asks who may name an owner.
  - { apiGroups: [addax.io], resources: [nodes/finalizers, volumes/finalizers], verbs: [update] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, patch] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch, create, patch, delete] }
  # Settings, and the parts of support bundles, which have an owner.
  - { apiGroups: [""], resources: [configmaps], verbs: [get, list, watch, create, patch, delete] }
  # Keys of hosts, which have any names; and the webhooks' certificate.
  - { apiGroups: [""], resources: [secrets], verbs: [list, watch, create] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [addax-webhook], verbs: [get, update] }
---
# Source: addax/templates/steward.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: addax-steward
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [addax-node], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [podtemplates], resourceNames: [addax-guard], verbs: [get, list, watch] }
  # Only guards: see the policy below.
  - { apiGroups: [""], resources: [pods], verbs: [list, watch, create, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets/finalizers], verbs: [update] }
---
# Source: addax/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: addax-agent
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-agent }
subjects: [{ kind: ServiceAccount, name: addax-agent, namespace: addax-system }]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: addax-csi-controller
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-csi-controller }
subjects: [{ kind: ServiceAccount, name: addax-csi-controller, namespace: addax-system }]
---
# Source: addax/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: addax-csi-node
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-csi-node }
subjects: [{ kind: ServiceAccount, name: addax-csi-node, namespace: addax-system }]
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: addax-manager
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-manager }
subjects: [{ kind: ServiceAccount, name: addax-manager, namespace: addax-system }]
---
# Source: addax/templates/steward.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: addax-steward
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-steward }
subjects: [{ kind: ServiceAccount, name: addax-steward, namespace: addax-system }]
---
# Source: addax/templates/manager.yaml
# The managers' webhooks (`addax manager --webhook IP:9443`). Managers put `caBundle` in and keep it up to date.
# They are a convenience: when none answers, or these objects are deleted, all that the schemas allow is admitted.
apiVersion: v1
kind: Service
metadata: { name: addax-webhook, namespace: addax-system }
spec:
  selector: { app.kubernetes.io/name: addax-manager }
  ports: [{ name: https, port: 443, targetPort: 9443 }]
---
# Source: addax/templates/monitoring.yaml
# Without an address of its own: each manager tells of other objects, so all have to be asked.
apiVersion: v1
kind: Service
metadata:
  name: addax-metrics
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: addax-manager }
  ports: [{ name: metrics, port: 9808 }]
---
# Source: addax/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: addax-agent
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-agent } }
  updateStrategy: { type: OnDelete }
  template:
    metadata: { labels: { app.kubernetes.io/name: addax-agent, app.kubernetes.io/part-of: addax } }
    spec:
      serviceAccountName: addax-agent
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # Hosts and other nodes must find a new pod's volumes at the address of the old one.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A new pod must see whether the data plane of the old one is really gone, before it starts another beside it.
      hostPID: true
      containers:
        - name: agent
          image: "localhost/addax-node:0.1.0"
          imagePullPolicy: IfNotPresent
          args:
            - agent
            - --keep
            - --node=$(NODE_NAME)
            - --address=$(HOST_IP):7450
            - --data-port=4420
            - --dir=/var/lib/addax
            - --tls-dir=/etc/addax/tls
            - --tls-name=addax-node
            - --memory-mib=64
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          # It opens the node's block devices, uses io_uring (which the runtimes' seccomp profiles refuse), locks its buffers
          # in memory, and trims file systems.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {"requests":{"cpu":"250m","memory":"256Mi"}}
          # No probe of liveness: its failure would kill a data plane that serves.
          readinessProbe: { tcpSocket: { port: 7450 } }
          volumeMounts:
            - { name: tls, mountPath: /etc/addax/tls, readOnly: true }
            - { name: state, mountPath: "/var/lib/addax" }
            - { name: dev, mountPath: /dev }
            - { name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: HostToContainer }
      volumes:
        - name: tls
          secret:
            secretName: addax-node
            defaultMode: 288 # 0440
            items: [{ key: ca.crt, path: ca.crt }, { key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }]
        - { name: state, hostPath: { path: "/var/lib/addax", type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        # Where the file systems are that it trims.
        - { name: kubelet, hostPath: { path: "/var/lib/kubelet", type: Directory } }
---
# Source: addax/templates/csi-node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: addax-csi-node
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-node } }
  template:
    metadata: { labels: { app.kubernetes.io/name: addax-csi-node, app.kubernetes.io/part-of: addax } }
    spec:
      serviceAccountName: addax-csi-node
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # The kernel's connections live in the network of whoever has asked for them, and must outlive this pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: driver
          image: "localhost/addax-node:0.1.0"
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - node
            - --endpoint=unix:///csi/csi.sock
            - --node-id=$(NODE_NAME)
            - --state-dir=/var/lib/addax/csi
            - --frontend=auto
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # The node's udev cannot answer a program that is in another IPC namespace.
            - { name: DM_DISABLE_UDEV, value: "1" }
          # It loads modules, connects controllers, formats devices and mounts them for the kubelet.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # Another container answers, whose image may still be on its way.
          startupProbe: { httpGet: { host: 127.0.0.1, path: /healthz, port: 7451 }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe:
            httpGet: { host: 127.0.0.1, path: /healthz, port: 7451 }
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 6
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: Bidirectional }
            - { name: state, mountPath: "/var/lib/addax" }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
            - { name: modules, mountPath: /lib/modules, readOnly: true }
            - { name: run, mountPath: /run }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--kubelet-registration-path=/var/lib/kubelet/plugins/csi.addax.io/csi.sock","--timeout=30s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # Root, since the sockets and their folders are root's; without any of its capabilities.
          securityContext: &bare-root
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
            # SELinux lets no ordinary container reach the socket of a privileged one.
            seLinuxOptions: { type: spc_t }
          volumeMounts: [{ name: socket, mountPath: /csi }, { name: registration, mountPath: /registration }]
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.20.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--http-endpoint=127.0.0.1:7451","--probe-timeout=10s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: *bare-root
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - { name: socket, hostPath: { path: "/var/lib/kubelet/plugins/csi.addax.io", type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: "/var/lib/kubelet/plugins_registry", type: Directory } }
        - { name: kubelet, hostPath: { path: "/var/lib/kubelet", type: Directory } }
        # Its own state, and the sockets of volumes that are reached by NBD.
        - { name: state, hostPath: { path: "/var/lib/addax", type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: sys, hostPath: { path: /sys, type: Directory } }
        - { name: modules, hostPath: { path: /lib/modules } }
        # For the locks of cryptsetup and mount.
        - { name: run, emptyDir: { medium: Memory } }
---
# Source: addax/templates/manager.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: addax-manager
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  template:
    metadata: { labels: { app.kubernetes.io/name: addax-manager, app.kubernetes.io/part-of: addax } }
    spec:
      serviceAccountName: addax-manager
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # To read its key.
      securityContext: { fsGroup: 65532 }
      containers:
        - name: manager
          image: "localhost/addax:0.1.0"
          imagePullPolicy: IfNotPresent
          args:
            - manager
            - --node=$(NODE_NAME)
            - --address=$(HOST_IP):7450
            - --data-port=4420
            - --dir=/var/lib/addax
            - --tls-dir=/etc/addax/tls
            - --tls-name=addax-node
            - --metrics=$(POD_IP):9808
            - --webhook=$(POD_IP):9443
            - --disk-size=20GiB
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          ports: [{ name: metrics, containerPort: 9808 }, { name: webhook, containerPort: 9443 }]
          # It speaks to the API server and to agents; --dir only tells it where the first disk is to be.
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"50m","memory":"128Mi"}}
          readinessProbe: { tcpSocket: { port: webhook } }
          volumeMounts: [{ name: tls, mountPath: /etc/addax/tls, readOnly: true }]
      volumes:
        - name: tls
          secret:
            secretName: addax-node
            defaultMode: 288 # 0440
            items: [{ key: ca.crt, path: ca.crt }, { key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: addax-csi-controller
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
  template:
    metadata: { labels: { app.kubernetes.io/name: addax-csi-controller, app.kubernetes.io/part-of: addax } }
    spec:
      serviceAccountName: addax-csi-controller
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: []
      priorityClassName: "system-cluster-critical"
      imagePullSecrets: []
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
      # They speak to the API server and to each other; only for the metadata of snapshots also to agents and to backups.
      containers:
        - name: driver
          image: "localhost/addax:0.1.0"
          imagePullPolicy: IfNotPresent
          args: [csi, controller, "--endpoint=unix:///csi/csi.sock"]
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # Another container answers, whose image may still be on its way.
          startupProbe: { httpGet: { path: /healthz, port: 9809 }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /healthz, port: 9809 }, periodSeconds: 20, timeoutSeconds: 15, failureThreshold: 6 }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--extra-create-metadata","--default-fstype=ext4","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--default-fstype=ext4","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--handle-volume-inuse-error=false","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.20.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--http-endpoint=:9809","--probe-timeout=10s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--feature-gates=CSIVolumeGroupSnapshot=false","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - { name: socket, emptyDir: {} }
---
# Source: addax/templates/steward.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: addax-steward
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-steward } }
  template:
    metadata: { labels: { app.kubernetes.io/name: addax-steward, app.kubernetes.io/part-of: addax } }
    spec:
      serviceAccountName: addax-steward
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: []
      priorityClassName: "system-cluster-critical"
      imagePullSecrets: []
      containers:
        - name: steward
          image: "localhost/addax:0.1.0"
          imagePullPolicy: IfNotPresent
          args: [steward]
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          # It speaks to the API server alone.
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
---
# Source: addax/templates/manager.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: { name: addax-webhook }
webhooks:
  - name: mutate.addax.io
    clientConfig:
      service: { name: addax-webhook, namespace: addax-system, path: /mutate }
    rules:
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [CREATE]
        resources: [nodes, snapshots, volumeattachments, volumes]
    matchConditions:
      - name: not-by-a-manager
        expression: "!has(request.options.fieldManager) || request.options.fieldManager != 'addax-manager'"
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
    admissionReviewVersions: [v1]
---
# Source: addax/templates/manager.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: addax-webhook }
webhooks:
  - name: validate.addax.io
    clientConfig:
      service: { name: addax-webhook, namespace: addax-system, path: /validate }
    rules:
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [CREATE]
        resources: ["*"]
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [UPDATE]
        resources: [nodes, recurringjobs, replicas, volumeattachments, volumes]
      - apiGroups: [addax.io]
        apiVersions: [v1alpha1]
        operations: [DELETE]
        resources: [engineimages, nodes, replicas]
    matchConditions:
      - name: not-by-a-manager
        expression: "!has(request.options.fieldManager) || request.options.fieldManager != 'addax-manager'"
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
    admissionReviewVersions: [v1]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: { name: csi.addax.io }
spec:
  attachRequired: true
  podInfoOnMount: true
  fsGroupPolicy: File
  seLinuxMount: true
  volumeLifecycleModes: [Persistent]
---
# Source: addax/templates/steward.yaml
# A guard: the pod that a drain may not evict while its node is needed.
apiVersion: v1
kind: PodTemplate
metadata:
  name: addax-guard
  namespace: addax-system
  labels: { app.kubernetes.io/part-of: addax }
template:
  metadata: { labels: { app.kubernetes.io/name: addax-guard, app.kubernetes.io/part-of: addax } }
  spec:
    automountServiceAccountToken: false
    terminationGracePeriodSeconds: 0
    tolerations: [{ operator: Exists }]
    priorityClassName: "system-node-critical"
    imagePullSecrets: []
    containers:
      - name: guard
        image: registry.k8s.io/pause:3.10.2
        imagePullPolicy: IfNotPresent
        # It does nothing.
        securityContext:
          runAsNonRoot: true
          runAsUser: 65532
          runAsGroup: 65532
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: { drop: [ALL] }
          seccompProfile: { type: RuntimeDefault }
---
# Source: addax/templates/steward.yaml
# Whoever may make any pod in this namespace is root on every node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: addax-steward }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE, DELETE], resources: [pods] }]
  matchConditions:
    - { name: by-the-steward, expression: "request.userInfo.username == 'system:serviceaccount:addax-system:addax-steward'" }
  validations:
    - message: the steward makes and deletes guards alone
      expression: "(object == null ? oldObject : object).metadata.name.startsWith('addax-guard-')"
    - message: a guard runs its image and has nothing of its node
      expression: >-
        object == null || !has(object.spec.volumes) && !has(object.spec.initContainers) && !object.spec.?hostPID.orValue(false) &&
        !object.spec.?hostIPC.orValue(false) && !object.spec.?hostNetwork.orValue(false) && object.spec.containers.all(c,
        c.image == 'registry.k8s.io/pause:3.10.2' && c.securityContext.runAsNonRoot && !c.securityContext.allowPrivilegeEscalation &&
        !has(c.command) && !has(c.env) && !has(c.envFrom))
---
# Source: addax/templates/steward.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: addax-steward }
spec:
  policyName: addax-steward
  validationActions: [Deny]
  matchResources: { namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: addax-system } } }
