{{- with .Values.storageClass }}
{{- if .create }}
{{- $annotations := merge (dict "storageclass.kubernetes.io/is-default-class" (toString .isDefault)) .annotations -}}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{- include "addax.clusterMetadata" (list $ .name (dict "annotations" $annotations)) | nindent 2 }}
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
volumeBindingMode: {{ .volumeBindingMode }}
{{- /* Kubernetes 1.34 rejects an empty map in an upgrade as a change of this immutable field. */}}
{{- with .parameters }}
parameters: {{ include "addax.texts" . }}
{{- end }}
{{- if $.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" | and (include "addax.snapshots" $) }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {{- include "addax.clusterMetadata" (list $ .name (dict "annotations" (dict "snapshot.storage.kubernetes.io/is-default-class" "true"))) | nindent 2 }}
driver: csi.addax.io
deletionPolicy: Delete
{{- end }}
{{- end }}
{{- end }}
