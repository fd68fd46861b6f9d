{{- $plugin := printf "%s/plugins/csi.addax.io" .Values.kubeletDir -}}
{{ include "addax.account" (list $ "addax-csi-node") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ "addax-csi-node") | nindent 2 }}
rules:
  - { apiGroups: [addax.io], resources: [volumes], verbs: [get, list, watch, patch] }
  - { apiGroups: [addax.io], resources: [nodes, volumeattachments], verbs: [get] }
  # The plugins elect the NFS server of a share in its status, and the elected plugin attaches the volume.
  - { apiGroups: [addax.io], resources: [sharemanagers], verbs: [get, list, watch] }
  - { apiGroups: [addax.io], resources: [sharemanagers/status, volumeattachments], verbs: [patch] }
  # It reads the CA bundle and writes its registration. Some API servers require the right to delete in order to change an owner.
  - { apiGroups: [""], resources: [configmaps], verbs: [get, create, patch, delete] }
  {{- with include "addax.usePrivileged" . }}
  {{ . }}
  {{- end }}
  {{- if .Values.csi.ephemeralMaxSize }}
  - { apiGroups: [addax.io], resources: [volumes], verbs: [create, delete] }
  - { apiGroups: [addax.io], resources: [volumeattachments], verbs: [list] }
  - { apiGroups: [addax.io], resources: [engines], verbs: [get] }
  - { apiGroups: [addax.io], resources: [nodes, replicas, settings, snapshots], verbs: [list] }
  {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "addax.metadata" (list $ "addax-csi-node") | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-csi-node } }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-csi-node") | nindent 6 }}
    spec:
      serviceAccountName: addax-csi-node
      {{- include "addax.placement" (list . .Values.nodes) | nindent 6 }}
      # Kernel connections belong to the network namespace of the process that created them, and must outlive this pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The plugin stops its NFS servers and releases their volumes before it exits.
      terminationGracePeriodSeconds: 60
      containers:
        - name: driver
          {{- include "addax.image" (list . "addax-node") | nindent 10 }}
          args:
            - csi
            - node
            - --endpoint=unix:///csi/csi.sock
            - --node-id=$(NODE_NAME)
            - --state-dir={{ .Values.stateDir }}/csi
            - --share-dir=/run/addax/shares
            - --token-file=/etc/addax/token/token
            - --frontend={{ .Values.csi.frontend }}
            {{- if not .Values.csi.hostKeys }}
            - --no-host-keys
            {{- end }}
            {{- with .Values.csi.maxVolumes }}
            - --max-volumes={{ . }}
            {{- end }}
            {{- with .Values.csi.ephemeralMaxSize }}
            - --ephemeral-max-size={{ . }}
            {{- end }}
          env:
            {{- include "addax.env" . | nindent 12 }}
            # The node's udev cannot signal a process in another IPC namespace.
            - { name: DM_DISABLE_UDEV, value: "1" }
          # The plugin loads kernel modules, connects NVMe controllers, formats devices and mounts them for the kubelet.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {{ toJson .Values.csi.resources }}
          # The livenessprobe sidecar serves this endpoint, and its image may still be downloading.
          startupProbe: { httpGet: { host: 127.0.0.1, path: /healthz, port: {{ .Values.ports.nodeHealth }} }, timeoutSeconds: 15, failureThreshold: 60 }
          livenessProbe:
            httpGet: { host: 127.0.0.1, path: /healthz, port: {{ .Values.ports.nodeHealth }} }
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 6
          volumeMounts:
            - { name: socket, mountPath: /csi }
            {{- include "addax.tokenMount" . | nindent 12 }}
            - { name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: Bidirectional }
            - { name: state, mountPath: {{ quote .Values.stateDir }} }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
            - { name: modules, mountPath: /lib/modules, readOnly: true }
            - { name: run, mountPath: /run }
            # NFS-Ganesha uses the kernel's file locks only if it can test them in this directory.
            - { name: run, mountPath: /tmp }
            - { name: initiator, mountPath: /run/addax-initiator }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: Bidirectional }
        # Thaws a file system that the driver has left frozen. It has its own container, because a container is killed as a whole.
        - name: freeze-guard
          {{- include "addax.image" (list . "addax-node") | nindent 10 }}
          args: [freeze-guard, "{{ .Values.stateDir }}/csi"]
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          resources: {{ toJson .Values.csi.resources }}
          volumeMounts:
            - { name: kubelet, mountPath: {{ quote .Values.kubeletDir }}, mountPropagation: HostToContainer }
            - { name: state, mountPath: {{ quote .Values.stateDir }} }
            - { name: shares, mountPath: /run/addax/shares, mountPropagation: HostToContainer }
        {{- include "addax.sidecar" (list . "registrar" (printf "--kubelet-registration-path=%s/csi.sock" $plugin) "--timeout=30s") | nindent 8 }}
          # Runs as root, without capabilities, because root owns the sockets and their directories.
          securityContext: &bare-root
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
            # SELinux denies ordinary containers access to the socket of a privileged container.
            seLinuxOptions: { type: spc_t }
          volumeMounts: [{ name: socket, mountPath: /csi }, { name: registration, mountPath: /registration }]
        {{- include "addax.sidecar" (list . "livenessprobe" (printf "--http-endpoint=127.0.0.1:%v" .Values.ports.nodeHealth) "--probe-timeout=10s") | nindent 8 }}
          securityContext: *bare-root
          volumeMounts: [{ name: socket, mountPath: /csi }]
      volumes:
        {{- include "addax.tokenVolume" . | nindent 8 }}
        - { name: socket, hostPath: { path: {{ quote $plugin }}, type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: "{{ .Values.kubeletDir }}/plugins_registry", type: Directory } }
        - { name: kubelet, hostPath: { path: {{ quote .Values.kubeletDir }}, type: Directory } }
        # Contains the plugin's state.
        - { name: state, hostPath: { path: {{ quote .Values.stateDir }}, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: sys, hostPath: { path: /sys, type: Directory } }
        - { name: modules, hostPath: { path: /lib/modules } }
        # Contains the lock files of cryptsetup and mount.
        - { name: run, emptyDir: { medium: Memory } }
        # Contains the mounts of the NFS servers, which outlive this pod, and passphrases, which must stay in memory.
        - { name: shares, hostPath: { path: /run/addax/shares, type: DirectoryOrCreate } }
        - { name: initiator, hostPath: { path: /run/addax-initiator, type: DirectoryOrCreate } }
