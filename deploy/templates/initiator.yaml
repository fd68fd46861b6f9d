# These pods run the userspace initiator and the relays on nodes whose kernel lacks NVMe/TCP or its authentication, and are
# idle elsewhere. Deleting a pod fails the I/O of its loop devices, so upgrades never replace it. Delete it on a drained node.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "addax.metadata" (list $ "addax-initiator") | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-initiator } }
  updateStrategy: { type: OnDelete }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-initiator") | nindent 6 }}
    spec:
      # OpenShift admits the pod by this account. The pod itself never calls the API server.
      serviceAccountName: addax-csi-node
      automountServiceAccountToken: false
      {{- include "addax.placement" (list . .Values.nodes) | nindent 6 }}
      # The node plugin uses the initiator of its own network namespace.
      hostNetwork: true
      containers:
        - name: initiator
          {{- include "addax.image" (list . "addax-node") | nindent 10 }}
          command: [/usr/bin/addax-engine, initiator]
          env: {{- include "addax.env" . | nindent 12 }}
          # The initiator creates FUSE file systems and loop devices, and locks its memory.
          securityContext: { privileged: true, runAsUser: 0, readOnlyRootFilesystem: true }
          # A memory limit could stop the process through which the kernel writes back pages.
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: dev, mountPath: /dev }
            - { name: initiator, mountPath: /run/addax-initiator }
      volumes:
        - { name: dev, hostPath: { path: /dev, type: Directory } }
        - { name: initiator, hostPath: { path: /run/addax-initiator, type: DirectoryOrCreate } }
