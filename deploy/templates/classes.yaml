{{- with .Values.storageClass }}
{{- if .create -}}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: addax
  annotations: { storageclass.kubernetes.io/is-default-class: {{ quote .isDefault }} }
provisioner: csi.addax.io
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
{{- /* Kubernetes 1.34 rejects an empty map in an upgrade as a change of this immutable field. */}}
{{- with .parameters }}
parameters: {{ include "addax.texts" . }}
{{- end }}
{{- if $.Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" | and (include "addax.snapshots" $) }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: addax
  annotations: { snapshot.storage.kubernetes.io/is-default-class: "true" }
driver: csi.addax.io
deletionPolicy: Delete
{{- end }}
{{- end }}
{{- end }}
