{{ include "addax.account" (list $ "addax-agent") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ "addax-agent") | nindent 2 }}
rules:
  # The agent updates membership records by compare-and-swap, and checks where a replica belongs.
  - { apiGroups: [addax.io], resources: [replicas, volumes], verbs: [get] }
  - { apiGroups: [addax.io], resources: [volumes/status], verbs: [patch, update] }
  # It formats a path, runs a binary, downloads an image or opens a backup store only if the API declares it.
  - { apiGroups: [addax.io], resources: [backingimages, backuptargets, engineimages, nodes], verbs: [get] }
  # An incremental backup needs a base snapshot that the replica is known to hold.
  - { apiGroups: [addax.io], resources: [snapshots], verbs: [list] }
  # An unreadable block of a backing image is repaired from the other copies of that image.
  - { apiGroups: [addax.io], resources: [replicas], verbs: [list] }
  {{- include "addax.readCA" . | nindent 2 }}
  {{- with include "addax.usePrivileged" . }}
  {{ . }}
  {{- end }}
{{- range $spdk := ternary (list false true) (list false) .Values.spdk.enabled }}
{{- $name := ternary "addax-agent-spdk" "addax-agent" $spdk }}
{{- $plane := ternary $.Values.spdk $.Values.agent $spdk }}
{{- $isAutomatic := eq (toString $plane.memoryMiB) "auto" }}
{{- $memoryMiB := include "addax.mebibytes" (list (ternary "spdk.memoryMiB" "agent.memoryMiB" $spdk) (ternary 64 $plane.memoryMiB $isAutomatic) 8 65536) | int }}
{{- $spdkMemoryMiB := include "addax.mebibytes" (list "spdk.spdkMemoryMiB" $.Values.spdk.spdkMemoryMiB 320 65536) | int }}
{{- $spdkHugepagesMiB := include "addax.mebibytes" (list "spdk.hugepagesMiB" $.Values.spdk.hugepagesMiB 0 16777216) }}
{{- $hugepagesMiB := ternary $spdkHugepagesMiB (ternary $memoryMiB 0 $.Values.agent.hugepages) $spdk | int }}
{{- if and $spdk $hugepagesMiB (lt $hugepagesMiB (add $memoryMiB $spdkMemoryMiB)) }}
{{- fail (printf "spdk.hugepagesMiB: %d must be 0, or at least the sum of spdk.memoryMiB and spdk.spdkMemoryMiB" $hugepagesMiB) }}
{{- end }}
{{- $placement := deepCopy $.Values.nodes }}
{{- if $.Values.spdk.enabled }}
{{- /* A node needs to match only one term, so every term must select the data plane. */}}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $selectsPlane := dict "key" "addax.io/data-plane" "operator" (ternary "In" "NotIn" $spdk) "values" (list "spdk") }}
{{- $terms := dig "affinity" "nodeAffinity" $required "nodeSelectorTerms" list $placement | default (list dict) }}
{{- range $terms }}
{{- $_ := set . "matchExpressions" (append (.matchExpressions | default list) $selectsPlane) }}
{{- end }}
{{- $placement = mergeOverwrite $placement (dict "affinity" (dict "nodeAffinity" (dict $required (dict "nodeSelectorTerms" $terms)))) }}
{{- end }}
{{- /* With this annotation, the cluster controller deletes outdated pods, because a rolling update would not wait for volumes. */}}
{{- $annotations := ternary (dict "addax.io/rollout" "automatic") dict (eq $.Values.agent.updateStrategy "Automatic") }}
{{- with $ }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "addax.metadata" (list $ $name (dict "annotations" $annotations)) | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: {{ $name }} } }
  updateStrategy: { type: {{ .Values.agent.updateStrategy | replace "Automatic" "OnDelete" }} }
  template:
    metadata: {{- include "addax.podMetadata" (list $ $name) | nindent 6 }}
    spec:
      serviceAccountName: addax-agent
      {{- include "addax.placement" (list . $placement) | nindent 6 }}
      # Hosts and other nodes must reach the volumes at the same address after the pod is replaced.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # A new pod must verify that the previous pod's data plane has exited before it starts another one.
      hostPID: true
      containers:
        - name: agent
          {{- include "addax.image" (list . (ternary "addax-spdk" "addax-node" $spdk)) | nindent 10 }}
          args:
            - agent
            - --supervise
            {{- include "addax.nodeArgs" . | nindent 12 }}
            - --tls-dir={{ .Values.stateDir }}/tls
            {{- /* A request for hugepages is the same on every node. */}}
            {{- if or $hugepagesMiB (not $isAutomatic) }}
            - --memory-mib={{ $memoryMiB }}
            {{- end }}
            {{- with .Values.agent.checksumCacheMiBPerTiB }}
            - --data-plane-arg=--checksum-cache-mib-per-tib={{ . }}
            {{- end }}
            {{- with .Values.agent.storageNetwork }}
            - --storage-address={{ . }}
            {{- end }}
            {{- with $plane.cores }}
            - --cores={{ . }}
            {{- end }}
            {{- if $spdk }}
            - --data-plane=spdk
            - --reactor-mode={{ $plane.reactorMode }}
            - --data-plane-arg=--spdk-mem-size={{ $spdkMemoryMiB }}
            {{- if not $hugepagesMiB }}
            # The node may have free hugepages, which this container is not allowed to use.
            - --data-plane-arg=--no-huge
            {{- end }}
            {{- else if $hugepagesMiB }}
            - --hugepages
            {{- end }}
          env: {{- include "addax.env" . | nindent 12 }}
          # The agent and its data plane open the node's block devices, use io_uring (which default seccomp profiles
          # block), lock buffers in memory, and trim file systems.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          {{- $resources := deepCopy $plane.resources }}
          {{- if $hugepagesMiB }}
          {{- $resources = merge $resources (dict "limits" (dict "hugepages-2Mi" (printf "%vMi" $hugepagesMiB))) }}
          {{- end }}
          resources: {{ toJson $resources }}
          # There is no liveness probe, because a failed probe would kill a data plane that is serving I/O.
          readinessProbe: { tcpSocket: { port: {{ .Values.ports.agent }} } }
          volumeMounts:
            {{- include "addax.tokenMount" . | nindent 12 }}
            - { name: state, mountPath: {{ quote .Values.stateDir }} }
            - { name: dev, mountPath: /dev }
            - { name: shm, mountPath: /dev/shm }
            - { name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: HostToContainer }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: HostToContainer }
            {{- range $place, $directory := .Values.agent.diskDirs }}
            - { name: disks-{{ $place }}, mountPath: {{ quote $directory }}, mountPropagation: HostToContainer }
            {{- end }}
            {{- if $spdk }}
            # The agent loads vfio-pci and binds PCIe drives to it. /dev contains the VFIO and RDMA devices.
            - { name: sys, mountPath: /sys }
            - { name: modules, mountPath: /lib/modules, readOnly: true }
            # SPDK and DPDK keep runtime files in these directories.
            - { name: scratch, mountPath: /var/run/dpdk }
            - { name: scratch, mountPath: /var/tmp }
            {{- if $hugepagesMiB }}
            - { name: hugepages, mountPath: /hugepages }
            {{- end }}
            {{- end }}
      volumes:
        {{- include "addax.tokenVolume" . | nindent 8 }}
        - { name: state, hostPath: { path: {{ quote .Values.stateDir }}, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        # The data plane keeps state here that shortens the recovery after its pod is replaced.
        - { name: shm, hostPath: { path: /dev/shm, type: Directory } }
        # These two contain the mounted file systems that the agent trims.
        - { name: shares, hostPath: { path: /run/addax/shares, type: DirectoryOrCreate } }
        - { name: kubelet, hostPath: { path: {{ quote .Values.kubeletDir }}, type: Directory } }
        {{- range $place, $directory := .Values.agent.diskDirs }}
        - { name: disks-{{ $place }}, hostPath: { path: {{ quote $directory }}, type: DirectoryOrCreate } }
        {{- end }}
        {{- if $spdk }}
        - { name: sys, hostPath: { path: /sys, type: Directory } }
        - { name: modules, hostPath: { path: /lib/modules } }
        - { name: scratch, emptyDir: {} }
        {{- if $hugepagesMiB }}
        - { name: hugepages, emptyDir: { medium: HugePages-2Mi } }
        {{- end }}
        {{- end }}
{{- end }}
{{- end }}
