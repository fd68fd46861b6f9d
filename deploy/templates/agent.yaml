{{- if ne .Release.Namespace "addax-system" }}
{{- fail (printf "namespace: '%s' must be 'addax-system'" .Release.Namespace) }}
{{- end }}
{{ include "addax.account" "addax-agent" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" "addax-agent" | nindent 2 }}
rules:
  # The agent updates membership records by compare-and-swap, and checks where a replica belongs.
  - { apiGroups: [addax.io], resources: [replicas, volumes], verbs: [get] }
  - { apiGroups: [addax.io], resources: [volumes/status], verbs: [patch, update] }
  # It formats a path, runs a binary or opens a backup store only if the API declares it.
  - { apiGroups: [addax.io], resources: [backuptargets, engineimages, nodes], verbs: [get] }
  # An incremental backup needs a base snapshot that the replica is known to hold.
  - { apiGroups: [addax.io], resources: [snapshots], verbs: [list] }
  {{- include "addax.readCA" . | nindent 2 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "addax.metadata" "addax-agent" | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-agent } }
  updateStrategy: { type: {{ .Values.agent.updateStrategy }} }
  template:
    metadata: { labels: {{ include "addax.podLabels" "addax-agent" }} }
    spec:
      serviceAccountName: addax-agent
      {{- include "addax.placement" (list . .Values.nodes) | nindent 6 }}
      # Hosts and other nodes must reach the volumes at the same address after the pod is replaced.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A new pod must verify that the previous pod's data plane has exited before it starts another one.
      hostPID: true
      containers:
        - name: agent
          {{- include "addax.image" (list . "addax-node") | nindent 10 }}
          args:
            - agent
            - --supervise
            {{- include "addax.nodeArgs" . | nindent 12 }}
            - --tls-dir={{ .Values.stateDir }}/tls
            - --memory-mib={{ .Values.agent.memoryMiB }}
            {{- with .Values.agent.cores }}
            - --cores={{ . }}
            {{- end }}
            {{- if .Values.agent.hugepages }}
            - --hugepages
            {{- end }}
          env: {{- include "addax.env" . | nindent 12 }}
          # The agent and its data plane open the node's block devices, use io_uring (which default seccomp profiles
          # block), lock buffers in memory, and trim file systems.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          {{- $resources := deepCopy .Values.agent.resources }}
          {{- if .Values.agent.hugepages }}
          {{- $resources = merge $resources (dict "limits" (dict "hugepages-2Mi" (printf "%vMi" .Values.agent.memoryMiB))) }}
          {{- end }}
          resources: {{ toJson $resources }}
          # There is no liveness probe, because a failed probe would kill a data plane that is serving I/O.
          readinessProbe: { tcpSocket: { port: {{ .Values.ports.agent }} } }
          volumeMounts:
            {{- include "addax.tokenMount" . | nindent 12 }}
            - { name: state, mountPath: {{ quote .Values.stateDir }} }
            - { name: dev, mountPath: /dev }
            - { name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: HostToContainer }
            {{- range $place, $directory := .Values.agent.diskDirs }}
            - { name: disks-{{ $place }}, mountPath: {{ quote $directory }}, mountPropagation: HostToContainer }
            {{- end }}
      volumes:
        {{- include "addax.tokenVolume" . | nindent 8 }}
        - { name: state, hostPath: { path: {{ quote .Values.stateDir }}, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        # Contains the mounted file systems that the agent trims.
        - { name: kubelet, hostPath: { path: {{ quote .Values.kubeletDir }}, type: Directory } }
        {{- range $place, $directory := .Values.agent.diskDirs }}
        - { name: disks-{{ $place }}, hostPath: { path: {{ quote $directory }}, type: DirectoryOrCreate } }
        {{- end }}
