{{- $labels := .Values.monitoring.labels -}}
# The Service is headless, because each manager reports on different objects and all must be scraped.
apiVersion: v1
kind: Service
metadata: {{- include "addax.metadata" (list $ "addax-metrics") | nindent 2 }}
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: addax-manager }
  ports: [{ name: metrics, port: 9808 }]
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "addax.metadata" (list $ "addax" (dict "labels" $labels)) | nindent 2 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/part-of: addax } }
  # The `node` label is the node that a metric describes, not the node that reports it.
  endpoints:
    - port: metrics
      honorLabels: true
      {{- with .Values.monitoring.tlsSecret }}
      scheme: https
      tlsConfig: { serverName: addax-metrics.addax-system.svc, ca: { secret: { name: {{ quote . }}, key: ca.crt } } }
      {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "addax.metadata" (list $ "addax" (dict "labels" $labels)) | nindent 2 }}
{{- $runbooks := printf "runbook_url: %s/" (trimSuffix "/" .Values.monitoring.runbookUrl) }}
spec: {{- .Files.Get "monitoring/alerts.yaml" | replace "runbook_url: docs/runbooks/" $runbooks | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "addax.metadata" (list $ "addax-dashboard" (dict "labels" (merge (dict "grafana_dashboard" "1") $labels))) | nindent 2 }}
data:
  addax.json: {{ .Files.Get "monitoring/dashboard.json" | quote }}
{{- end }}
