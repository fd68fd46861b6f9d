# Alerts for Prometheus on the metrics of docs/reference/metrics.md. Load it as a rule file.
groups:
  - name: addax
    rules:
      - alert: AddaxVolumeFaulted
        expr: addax_volume_robustness{robustness="faulted"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No good copy of volume {{ $labels.volume }} can be reached"
          description: "`addax volume events {{ $labels.volume }}` says what has happened; docs/guide/recovery.md what can be done."
      - alert: AddaxVolumeHeld
        expr: addax_volume_recovery_hold == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The record of volume {{ $labels.volume }} is in doubt, and nothing is opened"
      - alert: AddaxVolumeDegraded
        expr: >-
          addax_volume_copies_in_sync < addax_volume_copies_wanted
          or on (volume) addax_volume_robustness{robustness="degraded"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has had too few copies for half an hour"
      - alert: AddaxDiskNotReady
        expr: addax_disk_ready == 0 and on (node) addax_node_ready == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} cannot be used"
      - alert: AddaxDiskFull
        expr: addax_disk_available_bytes < 0.1 * addax_disk_capacity_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Less than a tenth of disk {{ $labels.disk }} of node {{ $labels.node }} is free"
      - alert: AddaxNodeNotReady
        expr: addax_node_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Manager or agent of node {{ $labels.node }} do not answer"
      - alert: AddaxRecurringJobFailed
        expr: addax_recurring_job_failed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Recurring job {{ $labels.job }} has failed on volume {{ $labels.volume }}"
      - alert: AddaxVolumeErrors
        expr: increase(addax_volume_io_errors_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Commands to volume {{ $labels.volume }} have failed"
      - alert: AddaxReplicaSlow
        expr: histogram_quantile(0.99, sum by (le, volume, replica) (rate(addax_replica_io_seconds_bucket[5m]))) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Copy {{ $labels.replica }} holds volume {{ $labels.volume }} up"
