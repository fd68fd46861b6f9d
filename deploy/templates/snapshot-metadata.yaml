{{- with .Values.csi.snapshotMetadata }}
{{- if .tlsSecret -}}
apiVersion: v1
kind: Service
metadata: {{- include "addax.metadata" (list $ "addax-snapshot-metadata") | nindent 2 }}
spec:
  selector: { app.kubernetes.io/name: addax-csi-controller }
  ports: [{ name: metadata, port: 6443, targetPort: metadata }]
---
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata: {{- include "addax.clusterMetadata" (list $ "csi.addax.io") | nindent 2 }}
spec:
  address: addax-snapshot-metadata.addax-system:6443
  audience: csi.addax.io
  caCert: {{ required "csi.snapshotMetadata.caCert is needed with its tlsSecret" .caCert | b64enc }}
{{- if $.Values.networkPolicy.create }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax-snapshot-metadata") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-csi-controller } }
  policyTypes: [Ingress, Egress]
  # Clients authenticate with tokens.
  ingress: [{ ports: [{ port: metadata }] }]
  egress: {{ include "addax.agentEgress" $ }}
{{- end }}
{{- end }}
{{- end }}
