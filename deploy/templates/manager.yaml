{{ include "addax.account" (list $ "addax-manager") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ "addax-manager") | nindent 2 }}
rules:
  {{- $made := list "engines" "instancemanagers" "nodes" "orphans" "replicas" "settings" "snapshots" "volumeattachments" "volumes" }}
  {{- $all := concat $made (list "backingimages" "engineimages" "recurringjobs" "supportbundles") }}
  - { apiGroups: [addax.io], resources: {{ toJson $all }}, verbs: [get, list, watch, patch, delete] }
  - { apiGroups: [addax.io], resources: {{ toJson $made }}, verbs: [create] }
  - { apiGroups: [addax.io], resources: [{{ join "/status, " $all }}/status], verbs: [patch] }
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
{{ include "addax.clusterBinding" (list $ "addax-manager") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- include "addax.clusterMetadata" (list $ "addax-manager") | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [nodes, persistentvolumeclaims, persistentvolumes, pods], verbs: [list, watch] }
  # A disk selector must not format a blank volume that another driver has attached.
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, watch] }
  {{- $fast := include "addax.fastPodFailover" . }}
  {{- if or $fast (has (get .Values.settings "node-down-pod-deletion-policy") (list "statefulset" "deployment" "both")) }}
  - { apiGroups: [""], resources: [pods], verbs: [delete] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [delete] }
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  {{- end }}
  {{- if or $fast (eq (get .Values.settings "node-down-out-of-service-taint" | toString) "true") }}
  - { apiGroups: [""], resources: [nodes], verbs: [get, patch] }
  # A deleted Node cannot be tainted.
  - { apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [delete] }
  {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "addax.metadata" (list $ "addax-manager") | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-manager") | nindent 6 }}
    spec:
      serviceAccountName: addax-manager
      {{- include "addax.placement" (list . .Values.nodes) | nindent 6 }}
      {{- include "addax.podSecurityContext" . | nindent 6 }}
      containers:
        - name: manager
          {{- include "addax.image" (list . "addax") | nindent 10 }}
          args:
            - manager
            {{- include "addax.nodeArgs" . | nindent 12 }}
            - --metrics=$(POD_IP):9808
            - --tls-dir=/etc/addax/tls
            {{- if .Values.monitoring.tlsSecret }}
            - --metrics-tls-dir=/etc/addax/metrics
            {{- end }}
            {{- if and .Values.firstDiskSize (not (include "addax.hasDisks" .)) }}
            - --disk-size={{ .Values.firstDiskSize }}
            {{- end }}
          env: {{- include "addax.env" . | nindent 12 }}
          ports: [{ name: metrics, containerPort: 9808 }]
          # The manager only connects to the API server and to agents. It uses --dir only as the location of the first
          # disk.
          {{- include "addax.restricted" . | nindent 10 }}
          resources: {{ toJson .Values.manager.resources }}
          readinessProbe: { tcpSocket: { port: metrics } }
          volumeMounts:
            {{- include "addax.tokenMount" . | nindent 12 }}
            - { name: tls, mountPath: /etc/addax/tls }
            {{- if .Values.monitoring.tlsSecret }}
            - { name: metrics, mountPath: /etc/addax/metrics, readOnly: true }
            {{- end }}
      volumes:
        {{- include "addax.tokenVolume" . | nindent 8 }}
        # The certificate is kept on disk, so that the manager restarts after a reboot without the cluster controller.
        - { name: tls, emptyDir: {} }
        {{- with .Values.monitoring.tlsSecret }}
        - { name: metrics, secret: { secretName: {{ quote . }}, defaultMode: 288 } }
        {{- end }}
{{- with .Values.settings }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "addax.metadata" (list $ "addax-settings") | nindent 2 }}
data: {{- include "addax.texts" . | nindent 2 }}
{{- end }}
