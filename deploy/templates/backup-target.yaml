{{- with .Values.backupTarget }}
{{- if .url -}}
apiVersion: addax.io/v1alpha1
kind: BackupTarget
metadata: {{- include "addax.metadata" (list $ "default") | nindent 2 }}
spec: {{ toJson (ternary . (omit . "credentialSecret") (not (empty .credentialSecret))) }}
{{- end }}
{{- end }}
