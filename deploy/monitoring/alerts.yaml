# Prometheus alerting rules for the metrics in docs/reference/metrics.md. Load this file as a rule file.
# Alerts about a volume have the labels pvc and pvc_namespace if it has a claim, so that they can be routed to its owner.
groups:
  - name: addax
    rules:
      - alert: AddaxVolumeFaulted
        expr: addax_volume_robustness{robustness="faulted"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has no reachable in-sync replica"
          description: "Run `addax volume events {{ $labels.volume }}` to find the cause, and see docs/guide/recovery.md."
      - alert: AddaxVolumeRecoveryHold
        expr: addax_volume_recovery_hold == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} is on hold because its membership record may be stale"
      - alert: AddaxVolumeDegraded
        expr: >-
          addax_volume_replicas_in_sync < addax_volume_replicas_desired
          or on (volume) addax_volume_robustness{robustness="degraded"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has been degraded for 30 minutes"
      - alert: AddaxReplicaSlow
        expr: addax_volume_replicas_slow > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} has a replica that is much slower than its peers"
      - alert: AddaxDiskNotReady
        expr: addax_disk_ready == 0 and on (node) addax_node_ready == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is not ready"
      - alert: AddaxDiskErrors
        expr: sum by (node, disk) (addax_disk_errors - min_over_time(addax_disk_errors[1h])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} has had I/O errors in the last hour"
      - alert: AddaxDiskFailing
        expr: addax_disk_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is failing and gets no new replicas"
      - alert: AddaxDiskDamaged
        expr: addax_disk_damaged_lvols > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} has lvols with damaged metadata"
      # The setting storage-minimal-available-percentage is the threshold of the condition LowSpace, and so of this alert.
      - alert: AddaxDiskFull
        expr: addax_disk_low_space == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is low on space"
          description: "Run `addax disk show {{ $labels.node }} {{ $labels.disk }}`, and see docs/guide/capacity.md."
      - alert: AddaxSnapshotDropped
        expr: addax_volume_snapshots_dropped > 0
        labels: { severity: warning }
        annotations:
          summary: "A disk has dropped a snapshot of volume {{ $labels.volume }}"
          description: "Run `addax snapshot list {{ $labels.volume }}`, and see docs/guide/capacity.md."
      - alert: AddaxNodeNotReady
        expr: addax_node_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The manager or agent of node {{ $labels.node }} is not responding"
      - alert: AddaxRecurringJobFailed
        expr: addax_recurring_job_failed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Recurring job {{ $labels.job }} has failed on volume {{ $labels.volume }}"
      - alert: AddaxBackupOverdue
        expr: addax_volume_backup_overdue == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A scheduled backup of volume {{ $labels.volume }} is overdue or was never made"
          description: "Run `addax status` to see the cause."
      - alert: AddaxStandbyBehind
        expr: addax_volume_standby_behind == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Standby volume {{ $labels.volume }} is behind its source"
          description: "Run `addax status` to see the cause."
      - alert: AddaxObjectLockFailing
        expr: addax_backup_target_lock_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An object lock in backup target {{ $labels.target }} is not being extended"
          description: "Run `addax status` to see the cause."
      - alert: AddaxSystemBackupFailing
        expr: addax_system_backup_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "System backups to target {{ $labels.target }} are failing"
          description: "Run `addax status` to see the cause."
      # The two thresholds of 26 hours suit daily backups. Adjust them to your schedule.
      - alert: AddaxBackupStale
        expr: time() - addax_volume_last_backup_timestamp_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The newest backup of volume {{ $labels.volume }} is more than 26 hours old"
      - alert: AddaxStandbyStale
        expr: time() - addax_volume_standby_timestamp_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The data in standby volume {{ $labels.volume }} is more than 26 hours old"
      - alert: AddaxBackupFailing
        expr: addax_volume_backup_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The latest backup of volume {{ $labels.volume }} is failing"
          description: "Run `addax volume show {{ $labels.volume }}` to see the error."
      - alert: AddaxRestoreFailing
        expr: addax_volume_restore_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The restore of volume {{ $labels.volume }} is failing"
          description: "Run `addax volume show {{ $labels.volume }}` to see the error."
      - alert: AddaxVolumeErrors
        expr: increase(addax_volume_io_errors_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }} has returned I/O errors"
      - alert: AddaxReplicaSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (le, volume, replica, pvc, pvc_namespace) (rate(addax_replica_io_seconds_bucket[5m]))) > 0.5
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Replica {{ $labels.replica }} of volume {{ $labels.volume }} has a p99 latency above 500 ms"
