{{- with .Values.backupTarget }}
{{- if .url -}}
apiVersion: addax.io/v1alpha1
kind: BackupTarget
# `helm uninstall` would fail on this object after `addax uninstall` has deleted its CRD.
metadata: {{- include "addax.metadata" (list $ "default" (dict "annotations" (dict "helm.sh/resource-policy" "keep"))) | nindent 2 }}
{{- $spec := dict }}
{{- range $key, $value := . }}{{ if $value }}{{ $_ := set $spec $key $value }}{{ end }}{{ end }}
spec: {{ toJson $spec }}
{{- end }}
{{- end }}
