{{/* Object names are fixed, because components look objects up by name and a cluster has only one Addax installation. */}}

{{/* Metadata of a cluster-scoped object. Takes the root context, the name, and optionally a dict of `labels` and `annotations`. */}}
{{- define "addax.clusterMetadata" -}}
{{- $values := (first .).Values -}}
{{- $own := slice . 2 | first | default dict -}}
name: {{ index . 1 | quote }}
labels: {{ merge (dict "app.kubernetes.io/part-of" "addax") ($own.labels | default dict) $values.commonLabels | toJson }}
{{- with merge (dict) ($own.annotations | default dict) $values.commonAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Metadata of a namespaced object. Takes the same arguments. */}}
{{- define "addax.metadata" -}}
{{ include "addax.clusterMetadata" . }}
namespace: addax-system
{{- end }}

{{/* Labels and annotations of a pod. Takes the root context and the name of the workload. */}}
{{- define "addax.podMetadata" -}}
{{- $values := (first .).Values -}}
labels: {{ merge (dict "app.kubernetes.io/name" (last .) "app.kubernetes.io/part-of" "addax") $values.podLabels | toJson }}
{{- with $values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Reference of an Addax image. Takes the root context and the image name. */}}
{{- define "addax.imageReference" -}}
{{- $image := (first .).Values.image -}}
{{ $image.registry }}/{{ last . }}:{{ $image.tag | default (first .).Chart.AppVersion }}{{ with get $image.digests (last .) }}@{{ . }}{{ end }}
{{- end }}

{{/* Image and pull policy. Takes the same arguments. */}}
{{- define "addax.image" -}}
image: {{ include "addax.imageReference" . | quote }}
imagePullPolicy: {{ (first .).Values.image.pullPolicy }}
{{- end }}

{{- define "addax.pullSecrets" -}}
imagePullSecrets: [{{ range .Values.image.pullSecrets }}{ name: {{ quote . }} }, {{ end }}]
{{- end }}

{{/* Pod placement. Takes the root context and either `.Values.nodes` or `.Values.controllers`. */}}
{{- define "addax.placement" -}}
nodeSelector: {{ toJson (last .).selector }}
tolerations: {{ toJson (last .).tolerations }}
{{- with (last .).affinity }}
affinity: {{ toJson . }}
{{- end }}
priorityClassName: {{ quote (last .).priorityClassName }}
{{ include "addax.pullSecrets" (first .) }}
{{- end }}

{{/* Security context of an unprivileged pod. OpenShift assigns the IDs from the namespace's range, and rejects others. */}}
{{- define "addax.podSecurityContext" -}}
{{- $context := .Values.podSecurityContext | default dict }}
{{- if include "addax.openShift" . }}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}
{{- end -}}
securityContext: {{ toJson $context }}
{{- end }}

{{/* The RBAC rule that lets a service account run privileged pods on OpenShift. */}}
{{- define "addax.usePrivileged" -}}
{{- if include "addax.openShift" . -}}
- { apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [privileged], verbs: [use] }
{{- end }}
{{- end }}

{{/* Security context of an unprivileged container: the "restricted" Pod Security Standard and a read-only root file system. */}}
{{- define "addax.restricted" -}}
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "addax.env" -}}
- { name: ADDAX_LOG, value: {{ quote .Values.log.filter }} }
- { name: ADDAX_LOG_FORMAT, value: {{ .Values.log.format }} }
- { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
- { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
- { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
{{- range .Values.extraEnv }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/*
Egress to the agents. After a change of ports.agent, a pod listens on its former port until it is replaced. The default
port is always included, because `helm template` cannot look up pods.
*/}}
{{- define "addax.agentEgress" -}}
{{- $ports := list 7450 (int .Values.ports.agent) }}
{{- range (lookup "v1" "Pod" "addax-system" "").items }}
{{- if eq (dig "spec" "serviceAccountName" "" .) "addax-agent" }}
{{- range .spec.containers }}
{{- $ports = append $ports (dig "readinessProbe" "tcpSocket" "port" 0 . | int) }}
{{- end }}
{{- end }}
{{- end -}}
[{ ports: [{ port: {{ without $ports 0 | uniq | sortAlpha | join " }, { port: " }} }] }]
{{- end }}

{{/* Arguments common to the manager and the agent. */}}
{{- define "addax.nodeArgs" -}}
- --node=$(NODE_NAME)
- --address=$(HOST_IP):{{ .Values.ports.agent }}
- --data-port={{ .Values.ports.data }}
- --dir={{ .Values.stateDir }}
- --token-file=/etc/addax/token/token
{{- end }}

{{/* The token for the cluster controller. It names the pod's node, and the API server does not accept it. */}}
{{- define "addax.tokenVolume" -}}
- { name: token, projected: { sources: [{ serviceAccountToken: { audience: addax.io, path: token } }] } }
{{- end }}

{{- define "addax.tokenMount" -}}
- { name: token, mountPath: /etc/addax/token, readOnly: true }
{{- end }}

{{/* The RBAC rule for the ConfigMap with the CA bundle and the cluster controller's address. */}}
{{- define "addax.readCA" -}}
- { apiGroups: [""], resources: [configmaps], resourceNames: [addax-ca], verbs: [get, list, watch] }
{{- end }}

{{- define "addax.policyVariables" -}}
- { name: resource, expression: "request.resource.group + '/' + request.resource.resource" }
- { name: name, expression: "(object == null ? oldObject : object).metadata.name" }
# A changed owner reference would make the garbage collector delete the object.
- name: keepsMetadata
  expression: "['labels', 'ownerReferences'].all(field, object.metadata[?field] == oldObject.metadata[?field])"
{{- end }}

{{/* Non-empty if there is a disk selector. An entry that is null has been removed. */}}
{{- define "addax.hasDisks" -}}
{{- if .Values.disks | default dict | values | compact }}true{{ end }}
{{- end }}

{{/* Non-empty if fast pod failover is enabled. */}}
{{- define "addax.fastPodFailover" -}}
{{- if eq (get .Values.settings "fast-pod-failover" | toString) "true" }}true{{ end }}
{{- end }}

{{/* Admission rules for the accounts that create PersistentVolumes. */}}
{{- define "addax.persistentVolumeRules" -}}
# A hostPath volume would give a pod the file system of its node.
- message: this account may write only the PersistentVolumes of csi.addax.io
  expression: >-
    variables.resource != '/persistentvolumes' ||
    [object, oldObject].all(version, version == null || version.spec.?csi.?driver.orValue('') == 'csi.addax.io')
# A kubelet may read every Secret that a PersistentVolume of one of its pods refers to.
- message: >-
    a PersistentVolume may refer only to Secrets in the namespace of its claim; add other namespaces to the chart's
    csi.secretNamespaces
  expression: >-
    variables.resource != '/persistentvolumes' || object == null || !has(object.spec.csi) ||
    object.spec.csi.all(field, !field.endsWith('SecretRef') ||
      object.spec.csi[field]['namespace'] in {{ toJson .Values.csi.secretNamespaces }} ||
      object.spec.csi[field]['namespace'] == object.spec.?claimRef[?'namespace'].orValue('') ||
      oldObject != null && object.spec.csi[?field] == oldObject.spec.csi[?field] && object.spec.?claimRef == oldObject.spec.?claimRef)
{{- end }}

{{/* Returns "true" or an empty string. Takes the root context, a true/false/auto value, and the API that `auto` checks for. */}}
{{- define "addax.chosen" -}}
{{- $choice := toString (index . 1) -}}
{{- if or (eq $choice "true") (and (eq $choice "auto") ((first .).Capabilities.APIVersions.Has (last .))) }}true{{ end -}}
{{- end }}

{{- define "addax.openShift" -}}
{{ include "addax.chosen" (list . .Values.openShift "security.openshift.io/v1") }}
{{- end }}

{{- define "addax.snapshots" -}}
{{ include "addax.chosen" (list . .Values.csi.snapshots "snapshot.storage.k8s.io/v1") }}
{{- end }}

{{- define "addax.groupSnapshots" -}}
{{ include "addax.chosen" (list . .Values.csi.groupSnapshots "groupsnapshot.storage.k8s.io/v1") }}
{{- end }}

{{/* A service account, bound to the Role of the same name. Takes the root context and the name. */}}
{{- define "addax.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "addax.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "addax.metadata" . | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ last . }} }
subjects: [{ kind: ServiceAccount, name: {{ last . }}, namespace: addax-system }]
{{- end }}

{{/* Binds a service account to the ClusterRole of the same name. Takes the same arguments. */}}
{{- define "addax.clusterBinding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{- include "addax.clusterMetadata" . | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ last . }} }
subjects: [{ kind: ServiceAccount, name: {{ last . }}, namespace: addax-system }]
{{- end }}

{{/* A sidecar container. Takes the root context, a key of `sidecars`, and additional arguments. */}}
{{- define "addax.sidecar" -}}
{{- $root := first . -}}
- name: {{ index . 1 | kebabcase }}
  image: {{ get $root.Values.sidecars (index . 1) }}
  imagePullPolicy: {{ $root.Values.image.pullPolicy }}
  args: {{ prepend (slice . 2) "--csi-address=/csi/csi.sock" | toJson }}
  resources: {{ toJson $root.Values.csi.resources }}
{{- end }}

{{/* Renders a scalar as text. `toString` would render one million as 1e+06. */}}
{{- define "addax.text" -}}
{{ ternary . (toJson .) (kindIs "string" .) }}
{{- end }}

{{/* Renders a map with string values. */}}
{{- define "addax.texts" -}}
{ {{- range $key, $value := . }} {{ quote $key }}: {{ include "addax.text" $value | quote }},{{ end }} }
{{- end }}

{{/* Converts a number of MiB or a quantity to MiB. Takes the value's name, the value, and its minimum and maximum in MiB. */}}
{{- define "addax.mebibytes" -}}
{{- $text := include "addax.text" (index . 1) }}
{{- $unit := get (dict "" 1 "M" 1 "G" 1024 "T" 1048576) (regexFind "[MGT]" $text) }}
{{- $size := mul (regexFind "^[0-9]+" $text | atoi) $unit }}
{{- if or (lt $size (index . 2)) (gt $size (last .)) (mod $size 2) }}
{{- fail (printf "%s: '%s' must be a multiple of 2 MiB from %d to %d MiB" (first .) $text (index . 2) (last .)) }}
{{- end }}
{{- $size }}
{{- end }}

{{- /* Fails if an installed schema lacks a field. Takes the path, the schema of the chart and the installed schema. */}}
{{- define "addax.requireFields" }}
{{- $path := index . 0 }}
{{- $wanted := index . 1 }}
{{- $installed := index . 2 }}
{{- if not $installed }}
{{- fail (printf "the installed CRDs lack %s, and Helm does not upgrade CRDs; first run `kubectl apply --server-side --force-conflicts -f deploy/crds` with the files of this release" $path) }}
{{- end }}
{{- range $name, $schema := $wanted.properties }}
{{- include "addax.requireFields" (list (printf "%s.%s" $path $name) $schema (get (default dict $installed.properties) $name)) }}
{{- end }}
{{- range $key, $schema := pick $wanted "items" "additionalProperties" }}
{{- if kindIs "map" $schema }}
{{- include "addax.requireFields" (list $path $schema (get $installed $key)) }}
{{- end }}
{{- end }}
{{- end }}
