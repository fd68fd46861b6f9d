{{- $snapshots := include "addax.snapshots" . }}
{{- $metadata := .Values.csi.snapshotMetadata.tlsSecret }}
{{- $groups := include "addax.groupSnapshots" . -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {{- include "addax.clusterMetadata" (list $ "csi.addax.io") | nindent 2 }}
spec:
  attachRequired: true
  podInfoOnMount: true
  fsGroupPolicy: File
  seLinuxMount: true
  storageCapacity: {{ .Values.csi.storageCapacity }}
  volumeLifecycleModes: [Persistent{{ if .Values.csi.ephemeralMaxSize }}, Ephemeral{{ end }}]
---
{{ include "addax.account" (list $ "addax-csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ "addax-csi-controller") | nindent 2 }}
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
  {{- if $metadata }}
  - { apiGroups: [addax.io], resources: [instancemanagers, replicas], verbs: [get] }
  {{- include "addax.readCA" . | nindent 2 }}
  {{- end }}
  # The registrations of the node plugins.
  - { apiGroups: [""], resources: [configmaps], verbs: [get] }
  {{- if .Values.csi.storageCapacity }}
  # The provisioner publishes capacity. It follows the owners of its pod to the Deployment, which then owns these objects.
  - { apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [list, watch, create, update, delete] }
  - { apiGroups: [""], resources: [pods], verbs: [get] }
  - { apiGroups: [apps], resources: [replicasets], verbs: [get] }
  {{- end }}
  # Leader election of the sidecars.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
---
{{ include "addax.clusterBinding" (list $ "addax-csi-controller") }}
---
# Permissions of the sidecars. Only kubelets read Secrets in other namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- include "addax.clusterMetadata" (list $ "addax-csi-controller") | nindent 2 }}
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
  {{- if $metadata }}
  - { apiGroups: [cbt.storage.k8s.io], resources: [snapshotmetadataservices], verbs: [get] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [authorization.k8s.io], resources: [subjectaccessreviews], verbs: [create] }
  {{- end }}
  {{- if $snapshots }}
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
  {{- if $groups }}
  - { apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [groupsnapshot.storage.k8s.io], resources: [volumegroupsnapshotcontents/status], verbs: [update, patch] }
  {{- end }}
  {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "addax.metadata" (list $ "addax-csi-controller") | nindent 2 }}
spec:
  replicas: {{ .Values.csi.controllerReplicas }}
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-csi-controller") | nindent 6 }}
    spec:
      serviceAccountName: addax-csi-controller
      {{- include "addax.placement" (list . .Values.controllers) | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          {{- if include "addax.fastPodFailover" . }}
          {{- if lt (int .Values.csi.controllerReplicas) 2 }}
          {{- fail "settings.fast-pod-failover needs a CSI controller that survives the loss of a node; set csi.controllerReplicas to 2 or more" }}
          {{- end }}
          # A replacement pod cannot attach its volume while all CSI controllers are on the lost node.
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          matchLabelKeys: [pod-template-hash]
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
      {{- include "addax.podSecurityContext" . | nindent 6 }}
      # The containers connect only to the API server and to each other. Snapshot metadata also involves agents and
      # backup clients.
      containers:
        - name: driver
          {{- include "addax.image" (list . "addax") | nindent 10 }}
          args: [csi, controller, "--endpoint=unix:///csi/csi.sock"{{ if $metadata }}, --tls-dir=/etc/addax/tls, --token-file=/etc/addax/token/token{{ end }}]
          env: {{- include "addax.env" . | nindent 12 }}
          {{- include "addax.restricted" . | nindent 10 }}
          resources: {{ toJson .Values.csi.resources }}
          # The livenessprobe sidecar serves this endpoint, and its image may still be downloading.
          startupProbe: { httpGet: { path: /healthz, port: 9809 }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe: { httpGet: { path: /healthz, port: 9809 }, periodSeconds: 20, timeoutSeconds: 15, failureThreshold: 6 }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            {{- if $metadata }}
            - { name: tls, mountPath: /etc/addax/tls }
            {{- include "addax.tokenMount" . | nindent 12 }}
            {{- end }}
        {{- /* The timeout exceeds the 100 s after which the driver reports what it is waiting for. */}}
        {{- $leads := list "--timeout=120s" "--leader-election" }}
        {{- range $name, $thirds := dict "lease-duration" 3 "renew-deadline" 2 "retry-period" 1 }}
        {{- $leads = append $leads (printf "--leader-election-%s=%ds" $name (div (mul $.Values.csi.leaseSeconds $thirds) 3)) }}
        {{- end }}
        {{- $capacity := list "--enable-capacity" "--capacity-ownerref-level=2" "--capacity-for-immediate-binding" }}
        {{- $sidecars := list
          (concat (list "provisioner" "--extra-create-metadata") (ternary $capacity list .Values.csi.storageCapacity) $leads)
          (prepend $leads "attacher")
          (concat (list "resizer" "--handle-volume-inuse-error=false") $leads)
          (list "livenessprobe" "--http-endpoint=:9809" "--probe-timeout=10s") }}
        {{- if $snapshots }}
        {{- $gate := printf "--feature-gates=CSIVolumeGroupSnapshot=%t" (ne $groups "") }}
        {{- $sidecars = append $sidecars (concat (list "snapshotter" $gate) $leads) }}
        {{- end }}
        {{- range $sidecars }}
        {{- include "addax.sidecar" (prepend . $) | nindent 8 }}
          {{- if has "--enable-capacity" . }}
          env:
            - { name: NAMESPACE, value: addax-system }
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          {{- end }}
          {{- include "addax.restricted" . | nindent 10 }}
          volumeMounts: [{ name: socket, mountPath: /csi }]
        {{- end }}
        {{- if $metadata }}
        {{- include "addax.sidecar" (list . "snapshotMetadata" "--port=50051" "--tls-cert=/tls/tls.crt" "--tls-key=/tls/tls.key") | nindent 8 }}
          {{- include "addax.restricted" . | nindent 10 }}
          ports: [{ name: metadata, containerPort: 50051 }]
          volumeMounts: [{ name: socket, mountPath: /csi }, { name: metadata, mountPath: /tls, readOnly: true }]
        {{- end }}
      volumes:
        - { name: socket, emptyDir: {} }
        {{- if $metadata }}
        - { name: metadata, secret: { secretName: {{ quote $metadata }}, defaultMode: 288 } }
        - { name: tls, emptyDir: {} }
        {{- include "addax.tokenVolume" . | nindent 8 }}
        {{- end }}
