{{- if .Values.ui.enabled }}
{{- $secret := .Values.ui.tlsSecret }}
# The account has no permissions, because every request uses the token of its user. Its volume provides the CA certificate.
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "addax.metadata" (list $ "addax-ui") | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "addax.metadata" (list $ "addax-ui") | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: addax-ui } }
  template:
    metadata: {{- include "addax.podMetadata" (list $ "addax-ui") | nindent 6 }}
    spec:
      serviceAccountName: addax-ui
      {{- include "addax.placement" (list . .Values.controllers) | nindent 6 }}
      {{- include "addax.podSecurityContext" . | nindent 6 }}
      containers:
        - name: ui
          {{- include "addax.image" (list . "addax") | nindent 10 }}
          {{- if $secret }}
          args: [ui, --token-login, "--listen=$(POD_IP):7480", --tls-dir=/etc/addax/tls]
          readinessProbe: { tcpSocket: { port: ui } }
          {{- else }}
          # Without TLS, only `kubectl port-forward` can reach the server.
          args: [ui, --token-login, "--listen=127.0.0.1:7480"]
          {{- end }}
          env: {{- include "addax.env" . | nindent 12 }}
          ports: [{ name: ui, containerPort: 7480 }]
          {{- include "addax.restricted" . | nindent 10 }}
          resources: {{ toJson .Values.ui.resources }}
          volumeMounts:
            - { name: bundles, mountPath: /tmp }
            {{- if $secret }}
            - { name: tls, mountPath: /etc/addax/tls, readOnly: true }
            {{- end }}
      volumes:
        - { name: bundles, emptyDir: {} }
        {{- with $secret }}
        - { name: tls, secret: { secretName: {{ quote . }} } }
        {{- end }}
{{- if $secret }}
---
apiVersion: v1
kind: Service
metadata: {{- include "addax.metadata" (list $ "addax-ui") | nindent 2 }}
spec:
  selector: { app.kubernetes.io/name: addax-ui }
  ports: [{ name: https, port: 443, targetPort: ui, appProtocol: https }]
{{- end }}
{{- with .Values.ui.ingress }}
{{- if .enabled }}
{{- $_ := required "ui.ingress.enabled needs ui.tlsSecret, because the UI accepts connections from other pods only over TLS" $secret }}
{{- $host := required "ui.ingress.enabled needs ui.ingress.host, the DNS name of the UI" .host }}
{{- /* ingress-nginx ignores the Service's appProtocol. */}}
{{- $annotations := merge (dict) .annotations (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "addax.metadata" (list $ "addax-ui" (dict "annotations" $annotations)) | nindent 2 }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls: [{ hosts: [{{ quote $host }}], secretName: {{ .tlsSecret | default $secret | quote }} }]
  rules:
    - host: {{ quote $host }}
      http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: addax-ui, port: { name: https } } } }] }
{{- end }}
{{- end }}
{{- range $name, $verbs := dict "addax-viewer" (list "get" "list" "watch") "addax-operator" (list "get" "list" "watch" "create" "update" "patch" "delete") }}
---
# A role for the users of the UI. The chart binds it to no user.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "addax.metadata" (list $ $name) | nindent 2 }}
rules:
  - { apiGroups: [addax.io], resources: ["*"], verbs: {{ toJson $verbs }} }
  - { apiGroups: ["", events.k8s.io], resources: [events], verbs: [get, list, watch] }
  # The dashboard reads from the leases whether any manager is running.
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list] }
  {{- if has "create" $verbs }}
  # Host keys and backup credentials are Secrets, and a support bundle reads the rest.
  - { apiGroups: [""], resources: [secrets], verbs: [get, create, update, patch, delete] }
  - { apiGroups: ["", coordination.k8s.io], resources: [configmaps, leases, pods, pods/log], verbs: [get, list] }
  {{- end }}
{{- end }}
{{- if .Values.networkPolicy.create }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax-ui") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-ui } }
  policyTypes: [Ingress, Egress]
  ingress: [{ ports: [{ port: ui }] }]
  # The live statistics come from the managers.
  egress: [{ ports: [{ port: 9808 }] }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "addax.metadata" (list $ "addax-ui-statistics") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: addax-manager } }
  policyTypes: [Ingress]
  ingress: [{ ports: [{ port: metrics }], from: [{ podSelector: { matchLabels: { app.kubernetes.io/name: addax-ui } } }] }]
{{- end }}
{{- end }}
