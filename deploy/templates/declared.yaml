{{- /* The disks, backup targets, recurring jobs and other objects that the values declare. */ -}}
{{- $selectors := dict }}
{{- range $name, $selector := .Values.disks }}
{{- if $selector }}{{ $_ := set $selectors $name $selector }}{{ end }}
{{- end }}
{{- with $selectors }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "addax.metadata" (list $ "addax-disks") | nindent 2 }}
data: {{- include "addax.texts" . | nindent 2 }}
{{- end }}

{{- if and .Values.backupTarget.url (get (.Values.backupTargets | default dict) "default") }}
{{- fail "backupTarget.url: backupTargets.default declares the same target; remove backupTarget" }}
{{- end }}

{{- range $value := list "backupTargets" "recurringJobs" }}
{{- $definition := ($.Files.Get (printf "crds/%s.yaml" (lower $value)) | fromYaml).spec }}
{{- $schema := (first $definition.versions).schema.openAPIV3Schema.properties.spec }}
{{- range $name, $spec := get $.Values $value | default dict }}
{{- if not (kindIs "invalid" $spec) }}
{{- range $field, $_ := $spec }}
{{- if not (hasKey $schema.properties $field) }}
{{- fail (printf "%s.%s: there is no field '%s'; valid fields are: %s" $value $name $field (keys $schema.properties | sortAlpha | join ", ")) }}
{{- end }}
{{- end }}
{{- range $schema.required }}
{{- if not (hasKey $spec .) }}
{{- fail (printf "%s.%s: the field '%s' is required" $value $name .) }}
{{- end }}
{{- end }}
---
# `helm uninstall` would fail on the item after `addax uninstall` has deleted its CRD, so it must skip this list.
# `helm upgrade` reads only the annotations of the item, and deletes an item that was removed from the values.
apiVersion: v1
kind: List
metadata: { name: {{ quote $name }}, annotations: { helm.sh/resource-policy: keep } }
items:
  - apiVersion: addax.io/v1alpha1
    kind: {{ $definition.names.kind }}
    metadata: {{- include "addax.metadata" (list $ $name) | nindent 6 }}
    spec: {{ toJson $spec }}
{{- end }}
{{- end }}
{{- end }}

{{- range .Values.extraObjects }}
---
{{ mergeOverwrite (dict "metadata" (include "addax.metadata" (list $ .metadata.name) | fromYaml)) . | toYaml }}
{{- end }}
