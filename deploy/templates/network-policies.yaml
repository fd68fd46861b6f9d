{{- with .Values.networkPolicy }}
{{- if .create -}}
# Agents and node plugins are on the nodes' own network, which policies do not cover: docs/INSTALL.md names their ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" "addax" | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/part-of: addax } }
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{{ range .apiPorts }}{ port: {{ . }} }, {{ end }}]
    {{- range .extraEgress }}
    - {{ toJson . }}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" "addax-manager" | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  policyTypes: [Ingress, Egress]
  ingress:
    # No selector can name the API server.
    - ports: [{ port: webhook }]
    {{- with .metricsFrom }}
    - { ports: [{ port: metrics }], from: {{ toJson . }} }
    {{- end }}
  egress: [{ ports: [{ port: {{ $.Values.ports.agent }} }] }]
{{- end }}
{{- end }}
