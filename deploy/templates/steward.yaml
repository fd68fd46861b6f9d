{{ include "addax.account" "addax-steward" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" "addax-steward" | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [addax-node], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [podtemplates], resourceNames: [addax-guard], verbs: [get, list, watch] }
  # Only guards: see the policy below.
  - { apiGroups: [""], resources: [pods], verbs: [list, watch, create, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, watch] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets/finalizers], verbs: [update] }
---
{{ include "addax.clusterBinding" "addax-steward" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: addax-steward }
rules: [{ apiGroups: [""], resources: [nodes], verbs: [get] }]
---
# The steward fills it, so that no key is in a manifest or in Helm's records.
apiVersion: v1
kind: Secret
metadata: {{- include "addax.metadata" "addax-node" | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "addax.metadata" "addax-steward" | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-steward } }
  template:
    metadata: { labels: {{ include "addax.podLabels" "addax-steward" }} }
    spec:
      serviceAccountName: addax-steward
      {{- include "addax.placement" (list . .Values.controllers) | nindent 6 }}
      containers:
        - name: steward
          {{- include "addax.image" (list . "addax") | nindent 10 }}
          args: [steward]
          env: {{- include "addax.env" . | nindent 12 }}
          # It speaks to the API server alone.
          {{- include "addax.restricted" . | nindent 10 }}
          resources: {{ toJson .Values.csi.resources }}
---
# A guard: the pod that a drain may not evict while its node is needed.
apiVersion: v1
kind: PodTemplate
metadata: {{- include "addax.metadata" "addax-guard" | nindent 2 }}
template:
  metadata: { labels: { app.kubernetes.io/name: addax-guard, app.kubernetes.io/part-of: addax } }
  spec:
    automountServiceAccountToken: false
    terminationGracePeriodSeconds: 0
    tolerations: [{ operator: Exists }]
    priorityClassName: {{ quote .Values.nodes.priorityClassName }}
    {{- include "addax.pullSecrets" . | nindent 4 }}
    containers:
      - name: guard
        image: {{ .Values.sidecars.pause }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        # It does nothing.
        {{- include "addax.restricted" . | nindent 8 }}
---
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
        c.image == '{{ .Values.sidecars.pause }}' && c.securityContext.runAsNonRoot && !c.securityContext.allowPrivilegeEscalation &&
        !has(c.command) && !has(c.env) && !has(c.envFrom))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: addax-steward }
spec:
  policyName: addax-steward
  validationActions: [Deny]
  matchResources: { namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: addax-system } } }
