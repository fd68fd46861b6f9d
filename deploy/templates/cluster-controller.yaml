{{ include "addax.account" (list $ "addax-cluster-controller") }}
---
# The policy of the same name narrows these rules.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ "addax-cluster-controller") | nindent 2 }}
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
  {{- $backups := list "backups" "backupbackingimages" "backuptargets" "backupvolumes" "systembackups" "systemrestores" }}
  - { apiGroups: [addax.io], resources: {{ append $backups "snapshots" | toJson }}, verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [addax.io], resources: [{{ append $backups "volumes" | join "/status, " }}/status], verbs: [patch] }
  - { apiGroups: [addax.io], resources: [recurringjobs, settings, volumeattachments, volumes], verbs: [list, watch, create, patch] }
  - { apiGroups: [addax.io], resources: [engines, instancemanagers, nodes, orphans, replicas], verbs: [list, watch] }
  # It imports backing images through temporary volumes.
  - { apiGroups: [addax.io], resources: [backingimages], verbs: [list, watch, create, patch] }
  - { apiGroups: [addax.io], resources: [backingimages/status], verbs: [patch] }
  - { apiGroups: [addax.io], resources: [volumes], verbs: [delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
---
{{ include "addax.clusterBinding" (list $ "addax-cluster-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {{- include "addax.clusterMetadata" (list $ "addax-cluster-controller") | nindent 2 }}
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
{{- range list (list "Secret" "addax-node") (list "ConfigMap" "addax-ca") (list "Secret" "addax-webhook") }}
---
# The cluster controller fills it, so that no key is in a manifest or in a Helm release.
apiVersion: v1
kind: {{ first . }}
metadata: {{- include "addax.metadata" (list $ (last .)) | nindent 2 }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "addax.metadata" (list $ "addax-cluster-controller") | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } }
  # The old pod is stopped first, because it would overwrite the address that the new one has published. The strategy
  # Recreate would wait forever for a pod on a failed node.
  strategy: { type: RollingUpdate, rollingUpdate: { maxSurge: 0, maxUnavailable: 1 } }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-cluster-controller") | nindent 6 }}
    spec:
      serviceAccountName: addax-cluster-controller
      {{- include "addax.placement" (list . .Values.controllers) | nindent 6 }}
      {{- include "addax.podSecurityContext" . | nindent 6 }}
      containers:
        - name: cluster-controller
          {{- include "addax.image" (list . "addax") | nindent 10 }}
          args: [cluster-controller, "--listen=$(POD_IP):7452", "--webhook=$(POD_IP):9443"]
          env: {{- include "addax.env" . | nindent 12 }}
          ports: [{ name: credentials, containerPort: 7452 }, { name: webhook, containerPort: 9443 }]
          {{- include "addax.restricted" . | nindent 10 }}
          resources: {{ toJson .Values.clusterController.resources }}
          readinessProbe: { tcpSocket: { port: webhook } }
{{- range splitList "\n---\n" (.Files.Get "webhooks.yaml") }}
{{- $object := fromYaml . }}
---
{{ omit $object "metadata" | toYaml }}
metadata: {{- include (ternary "addax.metadata" "addax.clusterMetadata" (hasKey $object.metadata "namespace")) (list $ $object.metadata.name) | nindent 2 }}
{{- end }}
---
# A guard pod, which a drain cannot evict while its node is still needed. Pull pods copy its metadata, resources and security contexts.
apiVersion: v1
kind: PodTemplate
metadata: {{- include "addax.metadata" (list $ "addax-guard") | nindent 2 }}
template:
  metadata: {{- include "addax.podMetadata" (list $ "addax-guard") | nindent 4 }}
  spec:
    automountServiceAccountToken: false
    terminationGracePeriodSeconds: 0
    # The pod bypasses the scheduler. Karpenter would not wait for a pod that tolerates its NoSchedule taint.
    tolerations: [{ operator: Exists, effect: NoExecute }]
    priorityClassName: {{ quote .Values.nodes.priorityClassName }}
    {{- include "addax.pullSecrets" . | nindent 4 }}
    {{- include "addax.podSecurityContext" . | nindent 4 }}
    containers:
      - name: guard
        image: {{ .Values.sidecars.pause }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        resources: {{ toJson .Values.clusterController.guardResources }}
        {{- include "addax.restricted" . | nindent 8 }}
