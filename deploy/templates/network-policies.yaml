{{- with .Values.networkPolicy }}
{{- if .create -}}
# Agents and node plugins use the host network, which NetworkPolicies do not cover. docs/reference/installation.md lists their
# ports. This includes the NFS servers of shares; examples/deny-share-ports.yaml blocks them for the pods of a namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/part-of: addax } }
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{{ range .apiPorts }}{ port: {{ . }} }, {{ end }}]
    {{- if .dnsPorts }}
    - ports: [{{ range .dnsPorts }}{ port: {{ . }}, protocol: UDP }, { port: {{ . }}, protocol: TCP }, {{ end }}]
      {{- with .dnsTo }}
      to: {{ toJson . }}
      {{- end }}
    {{- end }}
    - ports: [{ port: 7452 }]
      to: [{ podSelector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } } }]
    {{- range .extraEgress }}
    - {{ toJson . }}
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax-manager") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  policyTypes: [Ingress, Egress]
  {{- with .metricsFrom }}
  ingress: [{ ports: [{ port: metrics }], from: {{ toJson . }} }]
  {{- end }}
  egress: {{ include "addax.agentEgress" $ }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax-cluster-controller") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-cluster-controller } }
  policyTypes: [Ingress, Egress]
  # The backup controller runs its jobs on the agents.
  egress: {{ include "addax.agentEgress" $ }}
  # No selector can match the API server or the pods on the host network.
  ingress: [{ ports: [{ port: credentials }, { port: webhook }] }]
{{- end }}
{{- end }}
