{{- with .Values.backupTarget }}
{{- if .url -}}
apiVersion: addax.io/v1alpha1
kind: BackupTarget
metadata: {{- include "addax.metadata" (list $ "default") | nindent 2 }}
{{- $spec := dict }}
{{- range $key, $value := . }}{{ if $value }}{{ $_ := set $spec $key $value }}{{ end }}{{ end }}
spec: {{ toJson $spec }}
{{- end }}
{{- end }}
