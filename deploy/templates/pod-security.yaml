{{- /*
Pod Security admission accepts a DaemonSet and rejects only its pods, so an installation would seem to succeed and never
become ready. OpenShift derives the namespace's level from the permissions of its service accounts.
*/ -}}
{{- if and .Values.podSecurityCheck (not (include "addax.openShift" .)) }}
{{- $label := "pod-security.kubernetes.io/enforce" }}
{{- $level := lookup "v1" "Namespace" "" "addax-system" | dig "metadata" "labels" $label "" }}
{{- if not $level -}}
# The level is unknown: the namespace does not exist yet, the cluster's default applies, or Helm has no access to the
# cluster. Pod Security admission rejects this pod whenever it would reject the agents, and its error includes the name.
apiVersion: v1
kind: Pod
metadata:
  name: addax-needs-pod-security-level-privileged
  namespace: addax-system
  {{- $hook := dict "helm.sh/hook" "pre-install" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- $metadata := include "addax.podMetadata" (list $ "addax-pod-security-check") | fromYaml }}
  {{- merge (dict "annotations" $hook) $metadata | toYaml | nindent 2 }}
spec:
  # This field alone needs the privileged level.
  hostNetwork: true
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "addax.placement" (list . .Values.controllers) | nindent 2 }}
  {{- include "addax.podSecurityContext" . | nindent 2 }}
  containers:
    - name: check
      {{- include "addax.image" (list . "addax") | nindent 6 }}
      args: [--version]
      {{- include "addax.restricted" . | nindent 6 }}
      resources: {{ toJson .Values.csi.resources }}
{{- else if ne $level "privileged" }}
{{- $remedy := printf "run `kubectl label --overwrite namespace addax-system %s=privileged`, or set podSecurityCheck=false if the namespace is exempt" $label }}
{{- fail (printf "namespace addax-system enforces the Pod Security level '%s', which rejects the privileged agents and CSI node plugins; %s" $level $remedy) }}
{{- end }}
{{- end }}
