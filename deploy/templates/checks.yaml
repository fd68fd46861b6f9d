{{- /* Checks that values.schema.json cannot make, or cannot explain. This template renders no object. */ -}}
{{- if ne .Release.Namespace "addax-system" }}
{{- fail (printf "namespace: '%s' must be 'addax-system'" .Release.Namespace) }}
{{- end }}

{{- if .Values.log.otlpEndpoint }}
{{- fail "log.otlpEndpoint: version 0.3 removed the OpenTelemetry exporter; remove this value" }}
{{- end }}

{{- if eq .Values.csi.frontend "nbd" }}
{{- fail "csi.frontend: version 0.3 does not mount volumes through NBD; set this value to 'auto'" }}
{{- end }}

{{- $rules := .Files.Get "setting-rules.yaml" | fromYaml }}
{{- range $name, $value := .Values.settings }}
{{- $rule := get $rules $name }}
{{- if not $rule }}
{{- fail (printf "settings: there is no setting '%s'; valid settings are: %s" $name (keys $rules | sortAlpha | join ", ")) }}
{{- end }}
{{- $text := include "addax.text" $value }}
{{- $isInRange := or (not (hasKey $rule "min")) (and (ge (atoi $text) (int $rule.min)) (le (atoi $text) (int $rule.max))) }}
{{- if and $text (not (and (regexMatch $rule.pattern $text) $isInRange)) }}
{{- fail (printf "settings.%s: '%s' must be %s" $name $text $rule.allowed) }}
{{- end }}
{{- end }}

{{- $parameters := .Files.Get "class-parameters.yaml" | fromYamlArray }}
{{- range $name, $_ := .Values.storageClass.parameters }}
{{- if not (or (has $name $parameters) (hasPrefix "csi.storage.k8s.io/" $name)) }}
{{- $advice := ternary "use 'csi.storage.k8s.io/fstype'" (printf "valid parameters are: %s" (join ", " $parameters)) (eq $name "fsType") }}
{{- fail (printf "storageClass.parameters: there is no parameter '%s'; %s" $name $advice) }}
{{- end }}
{{- end }}

{{- range $name := list "commonLabels" "podLabels" }}
{{- range $label, $_ := pick (get $.Values $name) "app.kubernetes.io/name" "app.kubernetes.io/part-of" }}
{{- fail (printf "%s: Addax selects its objects by the label '%s'; use another label" $name $label) }}
{{- end }}
{{- end }}

{{- $variables := dict }}
{{- range include "addax.env" . | fromYamlArray }}
{{- if hasKey $variables .name }}
{{- fail (printf "extraEnv: the variable '%s' is already set, by the chart or by another entry; remove it" .name) }}
{{- end }}
{{- $_ := set $variables .name true }}
{{- end }}

{{- range lookup "apps/v1" "DaemonSet" "addax-system" "addax-agent" | dig "spec" "template" "spec" "volumes" list }}
{{- if and (eq .name "state") (ne (dig "hostPath" "path" $.Values.stateDir .) $.Values.stateDir) }}
{{- fail (printf "stateDir: '%s' must remain '%s', because the nodes keep their state and their first disk there" $.Values.stateDir .hostPath.path) }}
{{- end }}
{{- end }}

{{- if .Values.storageClass.create }}
{{- with lookup "storage.k8s.io/v1" "StorageClass" "" .Values.storageClass.name }}
{{- range $field, $value := pick . "reclaimPolicy" "volumeBindingMode" }}
{{- if ne $value (get $.Values.storageClass $field) }}
{{- fail (printf "storageClass.%s: the value '%s' of the existing StorageClass is immutable; run `kubectl delete storageclass %s` first, which does not affect existing volumes" $field $value $.Values.storageClass.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- range $file, $_ := .Files.Glob "crds/*.yaml" }}
{{- $name := printf "%s.addax.io" (base $file | trimSuffix ".yaml") }}
{{- with $installed := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $name }}
{{- range $wanted := ($.Files.Get $file | fromYaml).spec.versions }}
{{- range $installed.spec.versions }}
{{- if eq .name $wanted.name }}
{{- include "addax.requireFields" (list $installed.spec.names.kind $wanted.schema.openAPIV3Schema .schema.openAPIV3Schema) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
