# Made from the chart by `make generated`. Needs namespace.yaml and crds/ first (docs/reference/installation.md).
---
# Source: addax/templates/network-policies.yaml
# Agents and node plugins use the host network, which NetworkPolicies do not cover. docs/reference/installation.md lists their
# ports. This includes the NFS servers of shares; examples/deny-share-ports.yaml blocks them for the pods of a namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "addax"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  podSelector: { matchLabels: { app.kubernetes.io/part-of: addax } }
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{ port: 443 }, { port: 6443 }, { port: 8443 }, ]
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }, { port: 5353, protocol: UDP }, { port: 5353, protocol: TCP }, ]
    - ports: [{ port: 7452 }]
      to: [{ podSelector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } } }]
---
# Source: addax/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  policyTypes: [Ingress, Egress]
  ingress: [{ ports: [{ port: metrics }], from: [{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}}}] }]
  egress: [{ ports: [{ port: 7450 }] }]
---
# Source: addax/templates/network-policies.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } }
  policyTypes: [Ingress, Egress]
  # The backup controller runs its jobs on the agents.
  egress: [{ ports: [{ port: 7450 }] }]
  # No selector can match the API server or the pods on the host network.
  ingress: [{ ports: [{ port: credentials }, { port: webhook }] }]
---
# Source: addax/templates/agent.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "addax-agent"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/csi-controller.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/csi-node.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "addax-csi-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/manager.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/cluster-controller.yaml
# The cluster controller fills it, so that no key is in a manifest or in a Helm release.
apiVersion: v1
kind: Secret
metadata:
  name: "addax-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/cluster-controller.yaml
# The cluster controller fills it, so that no key is in a manifest or in a Helm release.
apiVersion: v1
kind: Secret
metadata:
  name: "addax-webhook"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/cluster-controller.yaml
# The cluster controller fills it, so that no key is in a manifest or in a Helm release.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "addax-ca"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/classes.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "addax"
  labels: {"app.kubernetes.io/part-of":"addax"}
  annotations: {"storageclass.kubernetes.io/is-default-class":"false"}
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  # A system backup reads these kinds, and a system restore creates them. Neither can change an existing object.
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, create] }
  - { apiGroups: [""], resources: [namespaces, persistentvolumeclaims], verbs: [get, create] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get, list, create] }
  # It sets the caBundle of these three objects.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [addax-webhook]
    verbs: [get, list, watch, update]
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [recurringjobs.addax.io]
    verbs: [get, list, watch, update]
---
# Source: addax/templates/csi-controller.yaml
# Permissions of the sidecars. Only kubelets read Secrets in other namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  # The snapshots of a namespace that is being deleted enter the trash with their volumes.
  - { apiGroups: [""], resources: [namespaces], verbs: [get] }
  - { apiGroups: ["", events.k8s.io], resources: [events], verbs: [create, update, patch] }
  - { apiGroups: [storage.k8s.io], resources: [csinodes, storageclasses, volumeattributesclasses], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [get, list, watch, patch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments/status], verbs: [patch] }
  # The provisioner watches these two kinds even if the snapshotter is disabled.
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
rules:
  - { apiGroups: [""], resources: [nodes, persistentvolumeclaims, persistentvolumes, pods], verbs: [list, watch] }
  # A disk selector must not format a blank volume that another driver has attached.
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, watch] }
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-cluster-controller }
subjects: [{ kind: ServiceAccount, name: addax-cluster-controller, namespace: addax-system }]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-csi-controller }
subjects: [{ kind: ServiceAccount, name: addax-csi-controller, namespace: addax-system }]
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-manager }
subjects: [{ kind: ServiceAccount, name: addax-manager, namespace: addax-system }]
---
# Source: addax/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "addax-agent"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
rules:
  # The agent updates membership records by compare-and-swap, and checks where a replica belongs.
  - { apiGroups: [addax.io], resources: [replicas, volumes], verbs: [get] }
  - { apiGroups: [addax.io], resources: [volumes/status], verbs: [patch, update] }
  # It formats a path, runs a binary, downloads an image or opens a backup store only if the API declares it.
  - { apiGroups: [addax.io], resources: [backingimages, backuptargets, engineimages, nodes], verbs: [get] }
  # An incremental backup needs a base snapshot that the replica is known to hold.
  - { apiGroups: [addax.io], resources: [snapshots], verbs: [list] }
  # An unreadable block of a backing image is repaired from the other copies of that image.
  - { apiGroups: [addax.io], resources: [replicas], verbs: [list] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [addax-ca], verbs: [get, list, watch] }
---
# Source: addax/templates/cluster-controller.yaml
# The policy of the same name narrows these rules.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
rules:
  # Host keys have arbitrary names. Some API servers require the right to delete an object in order to change its owner.
  - { apiGroups: [""], resources: [secrets], verbs: [get, list, watch, create, update, patch, delete] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [addax-ca], verbs: [get, create, patch] }
  # It checks which keys a node needs, and the webhooks look up related objects.
  - { apiGroups: [addax.io], resources: ["*"], verbs: [get] }
  - { apiGroups: [""], resources: [podtemplates], resourceNames: [addax-guard], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [pods], verbs: [list, watch, create, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch] }
  # It finds outdated agent pods, but cannot change what replaces them.
  - { apiGroups: [apps], resources: [controllerrevisions, daemonsets], verbs: [list] }
  # The backup controller.
  - { apiGroups: [addax.io], resources: ["backups","backupbackingimages","backuptargets","backupvolumes","systembackups","systemrestores","snapshots"], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [addax.io], resources: [backups/status, backupbackingimages/status, backuptargets/status, backupvolumes/status, systembackups/status, systemrestores/status, volumes/status], verbs: [patch] }
  - { apiGroups: [addax.io], resources: [recurringjobs, settings, volumeattachments, volumes], verbs: [list, watch, create, patch] }
  - { apiGroups: [addax.io], resources: [engines, instancemanagers, nodes, orphans, replicas], verbs: [list, watch] }
  # It imports backing images through temporary volumes.
  - { apiGroups: [addax.io], resources: [backingimages], verbs: [list, watch, create, patch] }
  - { apiGroups: [addax.io], resources: [backingimages/status], verbs: [patch] }
  - { apiGroups: [addax.io], resources: [volumes], verbs: [delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
rules:
  - { apiGroups: [addax.io], resources: [snapshots, volumes], verbs: [get, list, create, patch, delete] }
  - { apiGroups: [addax.io], resources: [volumeattachments], verbs: [get, list, patch] }
  - { apiGroups: [addax.io], resources: [nodes], verbs: [get, list] }
  - { apiGroups: [addax.io], resources: [backups], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [addax.io], resources: [backuptargets, engines], verbs: [get] }
  - { apiGroups: [addax.io], resources: [replicas, settings], verbs: [list] }
  # An automatic restore has the target listed, and looks for newer data in the trash and on imported disks.
  - { apiGroups: [addax.io], resources: [backuptargets], verbs: [patch] }
  - { apiGroups: [addax.io], resources: [backuptargets, backupvolumes, orphans, recurringjobs], verbs: [list] }
  - { apiGroups: [addax.io], resources: [backingimages], verbs: [get, list, create] }
  # ReadWriteMany file systems and their stable addresses.
  - { apiGroups: [addax.io], resources: [sharemanagers], verbs: [get, list, watch, create, patch] }
  - { apiGroups: [""], resources: [services], verbs: [get, create] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, create, patch] }
  # The registrations of the node plugins.
  - { apiGroups: [""], resources: [configmaps], verbs: [get] }
  # The provisioner publishes capacity. It follows the owners of its pod to the Deployment, which then owns these objects.
  - { apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [""], resources: [pods], verbs: [get] }
  - { apiGroups: [apps], resources: [replicasets], verbs: [get] }
  # Leader election of the sidecars.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
---
# Source: addax/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "addax-csi-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
rules:
  - { apiGroups: [addax.io], resources: [volumes], verbs: [get, list, watch, patch] }
  - { apiGroups: [addax.io], resources: [nodes, volumeattachments], verbs: [get] }
  # The plugins elect the NFS server of a share in its status, and the elected plugin attaches the volume.
  - { apiGroups: [addax.io], resources: [sharemanagers], verbs: [get, list, watch] }
  - { apiGroups: [addax.io], resources: [sharemanagers/status, volumeattachments], verbs: [patch] }
  # It reads the CA bundle and writes its registration. Some API servers require the right to delete in order to change an owner.
  - { apiGroups: [""], resources: [configmaps], verbs: [get, create, patch, delete] }
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
rules:
  - { apiGroups: [addax.io], resources: ["engines","instancemanagers","nodes","orphans","replicas","settings","snapshots","volumeattachments","volumes","backingimages","engineimages","recurringjobs","supportbundles"], verbs: [get, list, watch, patch, delete] }
  - { apiGroups: [addax.io], resources: ["engines","instancemanagers","nodes","orphans","replicas","settings","snapshots","volumeattachments","volumes"], verbs: [create] }
  - { apiGroups: [addax.io], resources: [engines/status, instancemanagers/status, nodes/status, orphans/status, replicas/status, settings/status, snapshots/status, volumeattachments/status, volumes/status, backingimages/status, engineimages/status, recurringjobs/status, supportbundles/status], verbs: [patch] }
  # Required to set owner references if the API server enforces owner reference permissions.
  - { apiGroups: [addax.io], resources: [backingimages/finalizers, nodes/finalizers, volumes/finalizers], verbs: [update] }
  # Required for the metric of object locks.
  - { apiGroups: [addax.io], resources: [backuptargets], verbs: [list] }
  # Required for the metric of claims that wait for an automatic restore.
  - { apiGroups: [""], resources: [events], verbs: [list] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, patch] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch, create, patch, delete] }
  # It reads the settings and the CA bundle, and writes the parts of support bundles.
  - { apiGroups: [""], resources: [configmaps], verbs: [get, list, watch, create, patch, delete] }
---
# Source: addax/templates/agent.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "addax-agent"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-agent }
subjects: [{ kind: ServiceAccount, name: addax-agent, namespace: addax-system }]
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-cluster-controller }
subjects: [{ kind: ServiceAccount, name: addax-cluster-controller, namespace: addax-system }]
---
# Source: addax/templates/csi-controller.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-csi-controller }
subjects: [{ kind: ServiceAccount, name: addax-csi-controller, namespace: addax-system }]
---
# Source: addax/templates/csi-node.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "addax-csi-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-csi-node }
subjects: [{ kind: ServiceAccount, name: addax-csi-node, namespace: addax-system }]
---
# Source: addax/templates/manager.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-manager }
subjects: [{ kind: ServiceAccount, name: addax-manager, namespace: addax-system }]
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: v1
kind: Service
spec:
  ports:
  - name: https
    port: 443
    targetPort: 9443
  selector:
    app.kubernetes.io/name: addax-cluster-controller
metadata:
  name: "addax-webhook"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
---
# Source: addax/templates/monitoring.yaml
# The Service is headless, because each manager reports on different objects and all must be scraped.
apiVersion: v1
kind: Service
metadata:
  name: "addax-metrics"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: addax-manager }
  ports: [{ name: metrics, port: 9808 }]
---
# Source: addax/templates/agent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "addax-agent"
  labels: {"app.kubernetes.io/part-of":"addax"}
  annotations: {"addax.io/rollout":"automatic"}
  namespace: addax-system
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-agent } }
  updateStrategy: { type: OnDelete }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-agent","app.kubernetes.io/part-of":"addax"}
    spec:
      serviceAccountName: addax-agent
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # Hosts and other nodes must reach the volumes at the same address after the pod is replaced.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A new pod must verify that the previous pod's data plane has exited before it starts another one.
      hostPID: true
      containers:
        - name: agent
          image: "localhost/addax-node:0.3.0"
          imagePullPolicy: IfNotPresent
          args:
            - agent
            - --supervise
            - --node=$(NODE_NAME)
            - --address=$(HOST_IP):7450
            - --data-port=4420
            - --dir=/var/lib/addax
            - --token-file=/etc/addax/token/token
            - --tls-dir=/var/lib/addax/tls
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          # The agent and its data plane open the node's block devices, use io_uring (which default seccomp profiles
          # block), lock buffers in memory, and trim file systems.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {"requests":{"cpu":"250m","memory":"256Mi"}}
          # There is no liveness probe, because a failed probe would kill a data plane that is serving I/O.
          readinessProbe: { tcpSocket: { port: 7450 } }
          volumeMounts:
            - { name: token, mountPath: /etc/addax/token, readOnly: true }
            - { name: state, mountPath: "/var/lib/addax" }
            - { name: dev, mountPath: /dev }
            - { name: shm, mountPath: /dev/shm }
            - { name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: HostToContainer }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: HostToContainer }
      volumes:
        - { name: token, projected: { sources: [{ serviceAccountToken: { audience: addax.io, path: token } }] } }
        - { name: state, hostPath: { path: "/var/lib/addax", type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        # The data plane keeps state here that shortens the recovery after its pod is replaced.
        - { name: shm, hostPath: { path: /dev/shm, type: Directory } }
        # These two contain the mounted file systems that the agent trims.
        - { name: shares, hostPath: { path: /run/addax/shares, type: DirectoryOrCreate } }
        - { name: kubelet, hostPath: { path: "/var/lib/kubelet", type: Directory } }
---
# Source: addax/templates/csi-node.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "addax-csi-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-node } }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-csi-node","app.kubernetes.io/part-of":"addax"}
    spec:
      serviceAccountName: addax-csi-node
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # Kernel connections belong to the network namespace of the process that created them, and must outlive this pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The plugin stops its NFS servers and releases their volumes before it exits.
      terminationGracePeriodSeconds: 60
      containers:
        - name: driver
          image: "localhost/addax-node:0.3.0"
          imagePullPolicy: IfNotPresent
          args:
            - csi
            - node
            - --endpoint=unix:///csi/csi.sock
            - --node-id=$(NODE_NAME)
            - --state-dir=/var/lib/addax/csi
            - --share-dir=/run/addax/shares
            - --token-file=/etc/addax/token/token
            - --frontend=auto
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            # The node's udev cannot signal a process in another IPC namespace.
            - { name: DM_DISABLE_UDEV, value: "1" }
          # The plugin loads kernel modules, connects NVMe controllers, formats devices and mounts them for the kubelet.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # The livenessprobe sidecar serves this endpoint, and its image may still be downloading.
          startupProbe: { httpGet: { host: 127.0.0.1, path: /healthz, port: 7451 }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe:
            httpGet: { host: 127.0.0.1, path: /healthz, port: 7451 }
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 6
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: token, mountPath: /etc/addax/token, readOnly: true }
            - { name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: Bidirectional }
            - { name: state, mountPath: "/var/lib/addax" }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
            - { name: modules, mountPath: /lib/modules, readOnly: true }
            - { name: run, mountPath: /run }
            # NFS-Ganesha uses the kernel's file locks only if it can test them in this directory.
            - { name: run, mountPath: /tmp }
            - { name: initiator, mountPath: /run/addax-initiator }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: Bidirectional }
        # Thaws a file system that the driver has left frozen. It has its own container, because a container is killed as a whole.
        - name: freeze-guard
          image: "localhost/addax-node:0.3.0"
          imagePullPolicy: IfNotPresent
          args: [freeze-guard, "/var/lib/addax/csi"]
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          volumeMounts:
            - { name: kubelet, mountPath: "/var/lib/kubelet", mountPropagation: HostToContainer }
            - { name: state, mountPath: "/var/lib/addax" }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: HostToContainer }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--kubelet-registration-path=/var/lib/kubelet/plugins/csi.addax.io/csi.sock","--timeout=30s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # Runs as root, without capabilities, because root owns the sockets and their directories.
          securityContext: &bare-root
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
            # SELinux denies ordinary containers access to the socket of a privileged container.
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
        - { name: token, projected: { sources: [{ serviceAccountToken: { audience: addax.io, path: token } }] } }
        - { name: socket, hostPath: { path: "/var/lib/kubelet/plugins/csi.addax.io", type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: "/var/lib/kubelet/plugins_registry", type: Directory } }
        - { name: kubelet, hostPath: { path: "/var/lib/kubelet", type: Directory } }
        # Contains the plugin's state.
        - { name: state, hostPath: { path: "/var/lib/addax", type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: sys, hostPath: { path: /sys, type: Directory } }
        - { name: modules, hostPath: { path: /lib/modules } }
        # Contains the lock files of cryptsetup and mount.
        - { name: run, emptyDir: { medium: Memory } }
        # Contains the mounts of the NFS servers, which outlive this pod, and passphrases, which must stay in memory.
        - { name: shares, hostPath: { path: /run/addax/shares, type: DirectoryOrCreate } }
        - { name: initiator, hostPath: { path: /run/addax-initiator, type: DirectoryOrCreate } }
---
# Source: addax/templates/initiator.yaml
# These pods run the userspace initiator and the relays on nodes whose kernel lacks NVMe/TCP or its authentication, and are
# idle elsewhere. Deleting a pod fails the I/O of its loop devices, so upgrades never replace it. Delete it on a drained node.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "addax-initiator"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-initiator } }
  updateStrategy: { type: OnDelete }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-initiator","app.kubernetes.io/part-of":"addax"}
    spec:
      # OpenShift admits the pod by this account. The pod itself never calls the API server.
      serviceAccountName: addax-csi-node
      automountServiceAccountToken: false
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      # The node plugin uses the initiator of its own network namespace.
      hostNetwork: true
      containers:
        - name: initiator
          image: "localhost/addax-node:0.3.0"
          imagePullPolicy: IfNotPresent
          command: [/usr/bin/addax-engine, initiator]
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          # The initiator creates FUSE file systems and loop devices, and locks its memory.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          # A memory limit could stop the process through which the kernel writes back pages.
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: dev, mountPath: /dev }
            - { name: initiator, mountPath: /run/addax-initiator }
      volumes:
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: initiator, hostPath: { path: /run/addax-initiator, type: DirectoryOrCreate } }
---
# Source: addax/templates/manager.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "addax-manager"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-manager","app.kubernetes.io/part-of":"addax"}
    spec:
      serviceAccountName: addax-manager
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"operator":"Exists"}]
      priorityClassName: "system-node-critical"
      imagePullSecrets: []
      securityContext: {"fsGroup":65532,"runAsGroup":65532,"runAsUser":65532}
      containers:
        - name: manager
          image: "localhost/addax:0.3.0"
          imagePullPolicy: IfNotPresent
          args:
            - manager
            - --node=$(NODE_NAME)
            - --address=$(HOST_IP):7450
            - --data-port=4420
            - --dir=/var/lib/addax
            - --token-file=/etc/addax/token/token
            - --metrics=$(POD_IP):9808
            - --tls-dir=/etc/addax/tls
            - --disk-size=20Gi
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          ports: [{ name: metrics, containerPort: 9808 }]
          # The manager only connects to the API server and to agents. It uses --dir only as the location of the first
          # disk.
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"50m","memory":"128Mi"}}
          readinessProbe: { tcpSocket: { port: metrics } }
          volumeMounts:
            - { name: token, mountPath: /etc/addax/token, readOnly: true }
            - { name: tls, mountPath: /etc/addax/tls }
      volumes:
        - { name: token, projected: { sources: [{ serviceAccountToken: { audience: addax.io, path: token } }] } }
        # The certificate is kept on disk, so that the manager restarts after a reboot without the cluster controller.
        - { name: tls, emptyDir: {} }
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } }
  # The old pod is stopped first, because it would overwrite the address that the new one has published. The strategy
  # Recreate would wait forever for a pod on a failed node.
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 0, maxUnavailable: 1 } }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-cluster-controller","app.kubernetes.io/part-of":"addax"}
    spec:
      serviceAccountName: addax-cluster-controller
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"effect":"NoSchedule","key":"node-role.kubernetes.io/control-plane","operator":"Exists"},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":30}]
      affinity: {"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"preference":{"matchExpressions":[{"key":"node-role.kubernetes.io/control-plane","operator":"Exists"}]},"weight":100}]}}
      priorityClassName: "system-cluster-critical"
      imagePullSecrets: []
      securityContext: {"fsGroup":65532,"runAsGroup":65532,"runAsUser":65532}
      containers:
        - name: cluster-controller
          image: "localhost/addax:0.3.0"
          imagePullPolicy: IfNotPresent
          args: [cluster-controller, "--listen=$(POD_IP):7452", "--webhook=$(POD_IP):9443"]
          env:
            - { name: ADDAX_LOG, value: "info" }
            - { name: ADDAX_LOG_FORMAT, value: text }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
          ports: [{ name: credentials, containerPort: 7452 }, { name: webhook, containerPort: 9443 }]
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"20m","memory":"128Mi"}}
          readinessProbe: { tcpSocket: { port: webhook } }
---
# Source: addax/templates/csi-controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
spec:
  replicas: 2
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"addax-csi-controller","app.kubernetes.io/part-of":"addax"}
    spec:
      serviceAccountName: addax-csi-controller
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: [{"effect":"NoSchedule","key":"node-role.kubernetes.io/control-plane","operator":"Exists"},{"effect":"NoExecute","key":"node.kubernetes.io/unreachable","operator":"Exists","tolerationSeconds":30}]
      affinity: {"nodeAffinity":{"preferredDuringSchedulingIgnoredDuringExecution":[{"preference":{"matchExpressions":[{"key":"node-role.kubernetes.io/control-plane","operator":"Exists"}]},"weight":100}]}}
      priorityClassName: "system-cluster-critical"
      imagePullSecrets: []
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
      securityContext: {"fsGroup":65532,"runAsGroup":65532,"runAsUser":65532}
      # The containers connect only to the API server and to each other. Snapshot metadata also involves agents and
      # backup clients.
      containers:
        - name: driver
          image: "localhost/addax:0.3.0"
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
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          # The livenessprobe sidecar serves this endpoint, and its image may still be downloading.
          startupProbe: { httpGet: { path: /healthz, port: 9809 }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /healthz, port: 9809 }, periodSeconds: 20, timeoutSeconds: 15, failureThreshold: 6 }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--extra-create-metadata","--enable-capacity","--capacity-ownerref-level=2","--capacity-for-immediate-binding","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          env:
            - { name: NAMESPACE, value: addax-system }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          imagePullPolicy: IfNotPresent
          args: ["--csi-address=/csi/csi.sock","--timeout=120s","--leader-election","--leader-election-lease-duration=15s","--leader-election-renew-deadline=10s","--leader-election-retry-period=5s"]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext:
            runAsNonRoot: true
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
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        - { name: socket, emptyDir: {} }
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
webhooks:
- admissionReviewVersions:
  - v1
  clientConfig:
    service:
      name: addax-webhook
      namespace: addax-system
      path: /mutate
  failurePolicy: Ignore
  matchConditions:
  - expression: '!has(request.options.fieldManager) || request.options.fieldManager
      != ''addax-manager'''
    name: not-by-a-manager
  name: mutate.addax.io
  rules:
  - apiGroups:
    - addax.io
    apiVersions:
    - v1alpha1
    operations:
    - CREATE
    resources:
    - nodes
    - snapshots
    - volumeattachments
    - volumes
  sideEffects: None
  timeoutSeconds: 3
metadata:
  name: "addax-webhook"
  labels: {"app.kubernetes.io/part-of":"addax"}
---
# Source: addax/templates/cluster-controller.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
webhooks:
- admissionReviewVersions:
  - v1
  clientConfig:
    service:
      name: addax-webhook
      namespace: addax-system
      path: /validate
  failurePolicy: Ignore
  matchConditions:
  - expression: request.resource.resource != 'engines' || !request.userInfo.username.startsWith('system:serviceaccount:addax-system:')
    name: not-an-engine-that-addax-deletes
  - expression: '!has(request.options.fieldManager) || request.options.fieldManager
      != ''addax-manager'''
    name: not-by-a-manager
  name: validate.addax.io
  rules:
  - apiGroups:
    - addax.io
    apiVersions:
    - v1alpha1
    operations:
    - CREATE
    resources:
    - '*'
  - apiGroups:
    - addax.io
    apiVersions:
    - v1alpha1
    operations:
    - UPDATE
    resources:
    - nodes
    - recurringjobs
    - replicas
    - volumeattachments
    - volumes
  - apiGroups:
    - addax.io
    apiVersions:
    - v1alpha1
    operations:
    - DELETE
    resources:
    - engineimages
    - engines
    - nodes
    - replicas
    - sharemanagers
    - volumeattachments
  sideEffects: None
  timeoutSeconds: 3
metadata:
  name: "addax-webhook"
  labels: {"app.kubernetes.io/part-of":"addax"}
---
# Source: addax/templates/csi-controller.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: "csi.addax.io"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec:
  attachRequired: true
  podInfoOnMount: true
  fsGroupPolicy: File
  seLinuxMount: true
  storageCapacity: true
  volumeLifecycleModes: [Persistent]
---
# Source: addax/templates/cluster-controller.yaml
# A guard pod, which a drain cannot evict while its node is still needed. Pull pods copy its metadata, resources and security contexts.
apiVersion: v1
kind: PodTemplate
metadata:
  name: "addax-guard"
  labels: {"app.kubernetes.io/part-of":"addax"}
  namespace: addax-system
template:
  metadata:
    labels: {"app.kubernetes.io/name":"addax-guard","app.kubernetes.io/part-of":"addax"}
  spec:
    automountServiceAccountToken: false
    terminationGracePeriodSeconds: 0
    # The pod bypasses the scheduler. Karpenter would not wait for a pod that tolerates its NoSchedule taint.
    tolerations: [{ operator: Exists, effect: NoExecute }]
    priorityClassName: "system-node-critical"
    imagePullSecrets: []
    securityContext: {"fsGroup":65532,"runAsGroup":65532,"runAsUser":65532}
    containers:
      - name: guard
        image: registry.k8s.io/pause:3.10.2
        imagePullPolicy: IfNotPresent
        resources: {"requests":{"cpu":"0","memory":"0"}}
        securityContext:
          runAsNonRoot: true
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: { drop: [ALL] }
          seccompProfile: { type: RuntimeDefault }
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: "addax-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec:
  matchConditions:
    - name: node-account
      expression: "request.userInfo.username.matches('^system:serviceaccount:addax-system:addax-(manager|agent|csi-node|host-.+)$')"
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [configmaps, nodes, nodes/status, pods] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [backingimages, engineimages, nodes, recurringjobs] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [volumes] }
      - { apiGroups: [coordination.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [leases] }
      - { apiGroups: [policy], apiVersions: ["*"], operations: ["*"], resources: [poddisruptionbudgets] }
      - { apiGroups: [storage.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [volumeattachments] }
  variables:
    - { name: resource, expression: "request.resource.group + '/' + request.resource.resource" }
    - { name: name, expression: "(object == null ? oldObject : object).metadata.name" }
    # A changed owner reference would make the garbage collector delete the object.
    - name: keepsMetadata
      expression: "['labels', 'ownerReferences'].all(field, object.metadata[?field] == oldObject.metadata[?field])"
    - name: account
      expression: request.userInfo.username.substring(size('system:serviceaccount:addax-system:addax-'))
    - name: node
      expression: >-
        variables.account.startsWith('host-') ? variables.account.substring(size('host-')) :
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]
  validations:
    - message: a node may write only its own Lease
      expression: variables.resource != 'coordination.k8s.io/leases' || variables.name == variables.node
    - message: a node may write only its CSI registration and the ConfigMaps of support bundles
      expression: >-
        variables.resource != '/configmaps' ||
        (variables.account == 'csi-node' ? variables.name == 'addax-csi-' + variables.node : variables.name.startsWith('support.'))
    - message: a node may write only the PodDisruptionBudgets of guard pods
      expression: variables.resource != 'policy/poddisruptionbudgets' || variables.name.startsWith('addax-agent-')
    # The agent of another node would format the path, which could be its system disk.
    - message: a node may not register another node, or add or redefine a disk of another node
      expression: >-
        variables.resource != 'addax.io/nodes' || variables.name == variables.node || oldObject != null &&
        object.spec.?disks.orValue({}).all(name, name in oldObject.spec.?disks.orValue({}) &&
          [object.spec.disks[name]].all(new, [oldObject.spec.disks[name]].all(old,
            new.?type == old.?type && new.?path == old.?path && new.?nvme == old.?nvme && new.?size == old.?size &&
            new.?device == old.?device && (!new.?create.orValue(false) || old.?create.orValue(false)) &&
            (new.?erase.orValue('') == '' || new.?erase == old.?erase))))
    # The agent of another node would copy any of its files into a volume that this node can read.
    - message: a node may not import a file or a socket of another node, or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || !has(object.spec.importFrom) ||
        (oldObject != null ? object.spec.?importFrom == oldObject.spec.?importFrom :
          !has(object.spec.importFrom.nodeID) || object.spec.importFrom.nodeID == variables.node)
    # Every agent would run the binary as root.
    - message: a node may not change the spec of an EngineImage
      expression: variables.resource != 'addax.io/engineimages' || oldObject != null && object.spec == oldObject.spec
    # The spec determines which URL an agent downloads, and which contents it accepts.
    - message: a node may not change the spec of a BackingImage, except to set its sector size
      expression: >-
        variables.resource != 'addax.io/backingimages' || oldObject != null &&
        dyn(oldObject.spec).all(field, field in dyn(object.spec) && dyn(object.spec)[field] == dyn(oldObject.spec)[field]) &&
        dyn(object.spec).all(field, field == 'sectorSize' || field in dyn(oldObject.spec))
    # A shorter retention would make the backup controller delete backups.
    - message: a node may not change the spec of a RecurringJob
      expression: variables.resource != 'addax.io/recurringjobs' || oldObject != null && object.spec == oldObject.spec
    # RBAC allows the remaining four only if fast pod failover or the node-down settings are enabled.
    - message: a node may delete only pods that have a persistent volume and that a StatefulSet or ReplicaSet recreates
      expression: >-
        variables.resource != '/pods' || object == null &&
        oldObject.spec.?volumes.orValue([]).exists(volume, has(volume.persistentVolumeClaim) || has(volume.ephemeral)) &&
        oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind in ['StatefulSet', 'ReplicaSet'])
    - message: a node may delete only the VolumeAttachments of csi.addax.io
      expression: variables.resource != 'storage.k8s.io/volumeattachments' || oldObject.spec.attacher == 'csi.addax.io'
    - message: a node may change only the taints out-of-service and addax.io/unreachable of a Kubernetes Node
      expression: >-
        variables.resource != '/nodes' || variables.keepsMetadata && object.metadata.?annotations == oldObject.metadata.?annotations &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'taints' || object.spec[?field] == oldObject.spec[?field])) &&
        [[object, oldObject].map(node, node.spec.?taints.orValue([]).filter(taint,
          taint.key != 'node.kubernetes.io/out-of-service' && (taint.key != 'addax.io/unreachable' || taint.effect != 'NoSchedule')))
        ].all(others, others[0] == others[1])
    - message: a node may change the status of a Kubernetes Node only by removing volumes of csi.addax.io from volumesInUse
      expression: >-
        variables.resource != '/nodes' ||
        [object.status, oldObject.status].all(status, status.all(field,
          field == 'volumesInUse' || object.status[?field] == oldObject.status[?field])) &&
        object.status.?volumesInUse.orValue([]).all(name, name in oldObject.status.?volumesInUse.orValue([])) &&
        oldObject.status.?volumesInUse.orValue([]).all(name,
          name.startsWith('kubernetes.io/csi/csi.addax.io^') || name in object.status.?volumesInUse.orValue([]))
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec:
  matchConditions:
    - { name: account, expression: "request.userInfo.username == 'system:serviceaccount:addax-system:addax-cluster-controller'" }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [pods, secrets] }
      - { apiGroups: [""], apiVersions: ["*"], operations: [CREATE], resources: [namespaces, persistentvolumeclaims, persistentvolumes] }
      - { apiGroups: [storage.k8s.io], apiVersions: ["*"], operations: [CREATE], resources: [storageclasses] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE, DELETE], resources: [volumes] }
      - apiGroups: [admissionregistration.k8s.io, apiextensions.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources: [customresourcedefinitions, mutatingwebhookconfigurations, validatingwebhookconfigurations]
  variables:
    - { name: resource, expression: "request.resource.group + '/' + request.resource.resource" }
    - { name: name, expression: "(object == null ? oldObject : object).metadata.name" }
    # A changed owner reference would make the garbage collector delete the object.
    - name: keepsMetadata
      expression: "['labels', 'ownerReferences'].all(field, object.metadata[?field] == oldObject.metadata[?field])"
  validations:
    # Kubernetes would fill a Secret of another type with the token of any service account in the namespace.
    - message: the cluster controller may write only its own Secrets, with type Opaque
      expression: >-
        variables.resource != '/secrets' || (object == null || object.type == 'Opaque') &&
        (variables.name in ['addax-node', 'addax-webhook'] || variables.name.startsWith('addax-csi-') || variables.name.startsWith('addax-psk-'))
    # An arbitrary pod in this namespace would be root on any node.
    - message: the cluster controller may create only unprivileged guard pods, and pull pods for the agent images of the chart
      expression: >-
        variables.resource != '/pods' || object == null ||
        object.spec.?serviceAccountName.orValue('default') == 'default' &&
        ['volumes', 'initContainers', 'hostPID', 'hostIPC', 'hostNetwork'].all(field, !(field in object.spec)) &&
        object.spec.containers.all(container,
          (variables.name.startsWith('addax-guard-') && container.image == 'registry.k8s.io/pause:3.10.2' && !('args' in container) ||
            variables.name.startsWith('addax-pull-') && container.?args.orValue([]) == ['--version'] &&
            container.image in ["localhost/addax-node:0.3.0","localhost/addax-spdk:0.3.0"]) &&
          container.securityContext.runAsNonRoot && !container.securityContext.allowPrivilegeEscalation &&
          ['command', 'env', 'envFrom', 'ports', 'lifecycle', 'livenessProbe', 'readinessProbe', 'startupProbe'].all(field,
            !(field in container)))
    - message: the cluster controller may delete only guard pods, pull pods, and agent pods whose rollout is automatic
      expression: >-
        variables.resource != '/pods' || object != null || variables.name.matches('^addax-(guard|pull)-') ||
        oldObject.metadata.?labels[?'app.kubernetes.io/name'].orValue('') in ['addax-agent', 'addax-agent-spdk']
    # A hostPath volume would give a pod the file system of its node.
    - message: this account may write only the PersistentVolumes of csi.addax.io
      expression: >-
        variables.resource != '/persistentvolumes' ||
        [object, oldObject].all(version, version == null || version.spec.?csi.?driver.orValue('') == 'csi.addax.io')
    # A kubelet may read every Secret that a PersistentVolume of one of its pods refers to.
    - message: >-
        a PersistentVolume may refer only to Secrets in the namespace of its claim; add other namespaces to the chart's
        csi.secretNamespaces
      expression: >-
        variables.resource != '/persistentvolumes' || object == null || !has(object.spec.csi) ||
        object.spec.csi.all(field, !field.endsWith('SecretRef') ||
          object.spec.csi[field]['namespace'] in [] ||
          object.spec.csi[field]['namespace'] == object.spec.?claimRef[?'namespace'].orValue('') ||
          oldObject != null && object.spec.csi[?field] == oldObject.spec.csi[?field] && object.spec.?claimRef == oldObject.spec.?claimRef)
    # Otherwise, the claim could be provisioned from the data of another claim.
    - message: the cluster controller may create only claims that name their PersistentVolume and have no data source
      expression: >-
        variables.resource != '/persistentvolumeclaims' ||
        object.spec.?volumeName.orValue('') != '' && !has(object.spec.dataSource) && !has(object.spec.dataSourceRef)
    # Labels select the Pod Security level and the network policies of a namespace.
    - message: the cluster controller may create only namespaces without labels and annotations
      expression: >-
        variables.resource != '/namespaces' || !has(object.metadata.annotations) &&
        object.metadata.?labels.orValue({}).all(label, label == 'kubernetes.io/metadata.name')
    - message: the cluster controller may create only StorageClasses of csi.addax.io that are not the default
      expression: >-
        variables.resource != 'storage.k8s.io/storageclasses' || object.provisioner == 'csi.addax.io' &&
        object.metadata.?annotations.orValue({}).all(name, !name.endsWith('/is-default-class'))
    - message: the cluster controller may delete only the temporary volumes of image imports
      expression: variables.resource != 'addax.io/volumes' || object != null || variables.name.startsWith('import-')
    - message: the cluster controller may not set or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || object == null || !has(object.spec.importFrom) ||
        oldObject != null && object.spec.?importFrom == oldObject.spec.?importFrom
    # A redirected webhook would see and change objects of the whole cluster.
    - message: the cluster controller may change only the caBundle of a webhook configuration
      expression: >-
        !variables.resource.endsWith('webhookconfigurations') || variables.keepsMetadata &&
        object.?webhooks.orValue([]).map(hook, hook.name) == oldObject.?webhooks.orValue([]).map(hook, hook.name) &&
        object.webhooks.all(new, oldObject.webhooks.exists(old,
          [new, old].all(hook, hook.all(field, field == 'clientConfig' || new[?field] == old[?field])) &&
          new.clientConfig.?service == old.clientConfig.?service && new.clientConfig.?url == old.clientConfig.?url))
    - message: the cluster controller may change only the caBundle of a CustomResourceDefinition
      expression: >-
        !variables.resource.endsWith('customresourcedefinitions') || variables.keepsMetadata &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'conversion' || object.spec[?field] == oldObject.spec[?field])) &&
        ['service', 'url'].all(field,
          object.spec.conversion.?webhook.?clientConfig[?field] == oldObject.spec.conversion.?webhook.?clientConfig[?field])
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec:
  matchConditions:
    - { name: account, expression: "request.userInfo.username == 'system:serviceaccount:addax-system:addax-csi-controller'" }
  matchConstraints:
    resourceRules:
      - { apiGroups: [""], apiVersions: ["*"], operations: ["*"], resources: [persistentvolumeclaims, persistentvolumes, services] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [volumes] }
      - { apiGroups: [addax.io], apiVersions: ["*"], operations: [UPDATE], resources: [backuptargets] }
      - { apiGroups: [discovery.k8s.io], apiVersions: ["*"], operations: ["*"], resources: [endpointslices] }
      - apiGroups: [storage.k8s.io, snapshot.storage.k8s.io, groupsnapshot.storage.k8s.io]
        apiVersions: ["*"]
        operations: [UPDATE]
        resources:
          - volumeattachments
          - volumeattachments/status
          - volumegroupsnapshotcontents
          - volumegroupsnapshotcontents/status
          - volumesnapshotcontents
          - volumesnapshotcontents/status
          - volumesnapshots
  variables:
    - { name: resource, expression: "request.resource.group + '/' + request.resource.resource" }
    - { name: name, expression: "(object == null ? oldObject : object).metadata.name" }
    # A changed owner reference would make the garbage collector delete the object.
    - name: keepsMetadata
      expression: "['labels', 'ownerReferences'].all(field, object.metadata[?field] == oldObject.metadata[?field])"
    - { name: specs, expression: "[object, oldObject].filter(version, version != null).map(version, version.spec)" }
  validations:
    # A hostPath volume would give a pod the file system of its node.
    - message: this account may write only the PersistentVolumes of csi.addax.io
      expression: >-
        variables.resource != '/persistentvolumes' ||
        [object, oldObject].all(version, version == null || version.spec.?csi.?driver.orValue('') == 'csi.addax.io')
    # A kubelet may read every Secret that a PersistentVolume of one of its pods refers to.
    - message: >-
        a PersistentVolume may refer only to Secrets in the namespace of its claim; add other namespaces to the chart's
        csi.secretNamespaces
      expression: >-
        variables.resource != '/persistentvolumes' || object == null || !has(object.spec.csi) ||
        object.spec.csi.all(field, !field.endsWith('SecretRef') ||
          object.spec.csi[field]['namespace'] in [] ||
          object.spec.csi[field]['namespace'] == object.spec.?claimRef[?'namespace'].orValue('') ||
          oldObject != null && object.spec.csi[?field] == oldObject.spec.csi[?field] && object.spec.?claimRef == oldObject.spec.?claimRef)
    - message: the CSI controller may not set or change the source of an import
      expression: >-
        variables.resource != 'addax.io/volumes' || object == null || !has(object.spec.importFrom) ||
        oldObject != null && object.spec.?importFrom == oldObject.spec.?importFrom
    # Another URL would send the backups and the credentials to any server.
    - message: the CSI controller may change only spec.sync of a BackupTarget
      expression: >-
        variables.resource != 'addax.io/backuptargets' || variables.keepsMetadata &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        [object.spec, oldObject.spec].all(spec, spec.all(field, field == 'sync' || object.spec[?field] == oldObject.spec[?field]))
    - message: the CSI controller may change only the annotations and finalizers of a claim or a VolumeSnapshot
      expression: >-
        !(variables.resource in ['/persistentvolumeclaims', 'snapshot.storage.k8s.io/volumesnapshots']) ||
        variables.keepsMetadata && object.spec == oldObject.spec
    # An external IP address or a foreign endpoint would divert other traffic, such as that of the webhooks.
    - message: the CSI controller may create only the ClusterIP Services of shares
      expression: >-
        variables.resource != '/services' || variables.name.startsWith('share-') && object.spec.type == 'ClusterIP' &&
        !has(object.spec.externalIPs) && !has(object.spec.selector)
    - message: the CSI controller may write only the EndpointSlices of shares
      expression: >-
        variables.resource != 'discovery.k8s.io/endpointslices' || variables.name.startsWith('share-') &&
        object.metadata.?labels[?'kubernetes.io/service-name'].orValue('') == variables.name
    - message: the CSI controller may change only the attachments and snapshot contents of csi.addax.io
      expression: >-
        !variables.resource.matches('(attachments|contents)$') ||
        variables.specs.all(spec, spec.?attacher.or(spec.?driver).orValue('') == 'csi.addax.io')
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: "addax-node"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec: { policyName: addax-node, validationActions: [Deny] }
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: "addax-cluster-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec: { policyName: addax-cluster-controller, validationActions: [Deny] }
---
# Source: addax/templates/admission-policies.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: "addax-csi-controller"
  labels: {"app.kubernetes.io/part-of":"addax"}
spec: { policyName: addax-csi-controller, validationActions: [Deny] }
