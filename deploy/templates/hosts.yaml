{{- /* A host without a kubelet has no bound token, so the name of its service account identifies it. */ -}}
{{- range .Values.hosts }}
{{- $account := printf "addax-host-%s" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "addax.metadata" (list $ $account) | nindent 2 }}
{{- range list "agent" "manager" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "addax.metadata" (list $ (printf "%s:%s" $account .)) | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: addax-{{ . }} }
subjects: [{ kind: ServiceAccount, name: {{ $account }}, namespace: addax-system }]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{- include "addax.clusterMetadata" (list $ $account) | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: addax-manager }
subjects: [{ kind: ServiceAccount, name: {{ $account }}, namespace: addax-system }]
{{- end }}
