# Prometheus alerting rules for the metrics in docs/reference/metrics.md. Load this file as a rule file.
# Alerts about a volume have the labels pvc and pvc_namespace if it has a claim, so that they can be routed to its owner.
# Each runbook_url is relative to the root of the source tree. The chart value monitoring.runbookUrl replaces the directory.
groups:
  - name: addax
    rules:
      # A manager without the API server withdraws its values, which also ends their alerts. These rules take over.
      - alert: AddaxControlPlaneDown
        expr: max(addax_manager_current) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No Addax manager can use the API server, so the state of all volumes is unknown"
          runbook_url: docs/runbooks/AddaxControlPlaneDown.md
      - alert: AddaxMetricsStale
        expr: addax_manager_current == 0 and on () max(addax_manager_current) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The manager of node {{ $labels.node }} cannot use the API server, and has withdrawn its metrics"
          runbook_url: docs/runbooks/AddaxMetricsStale.md
      - alert: AddaxMetricsMissing
        expr: absent(addax_manager_current)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus scrapes no Addax manager, so no other Addax alert can fire"
          runbook_url: docs/runbooks/AddaxMetricsMissing.md
      - alert: AddaxMetricsMissing
        expr: >-
          count(count by (node) (addax_node_ready))
          < max(addax_objects{kind="Node"} and on (instance) addax_manager_current == 1)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus does not scrape every Addax manager, so some volumes are not monitored"
          runbook_url: docs/runbooks/AddaxMetricsMissing.md
      - alert: AddaxApiServerDown
        expr: addax_api_server_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The API server of control node {{ $labels.node }} does not serve the cluster"
          runbook_url: docs/runbooks/AddaxApiServerDown.md
      - alert: AddaxComponentDown
        expr: addax_component_ready{component="addax-csi-controller"} == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The CSI controller has no ready pod, so no claim can be provisioned or attached"
          runbook_url: docs/runbooks/AddaxComponentDown.md
      - alert: AddaxComponentDown
        expr: addax_component_ready{component!="addax-csi-controller"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.component }} has no ready pod{{ with $labels.node }} on node {{ . }}{{ end }}"
          runbook_url: docs/runbooks/AddaxComponentDown.md
      - alert: AddaxNoUsableDisk
        expr: addax_cluster_usable_disks == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no usable disk, so it cannot store volumes"
          runbook_url: docs/runbooks/AddaxNoUsableDisk.md
      - alert: AddaxVolumeFaulted
        expr: addax_volume_robustness{robustness="faulted"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} has no reachable in-sync replica"
          runbook_url: docs/runbooks/AddaxVolumeFaulted.md
      - alert: AddaxVolumeUnusable
        expr: addax_volume_unusable == 1 unless on (volume) addax_volume_robustness{robustness="faulted"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} cannot serve I/O, because too few replicas work or its mount has failed"
          runbook_url: docs/runbooks/AddaxVolumeUnusable.md
      - alert: AddaxClaimWithoutVolume
        expr: addax_claim_without_volume == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Claim {{ $labels.pvc_namespace }}/{{ $labels.pvc }} is bound, but its volume does not exist"
          runbook_url: docs/runbooks/AddaxClaimWithoutVolume.md
      # The metric outlasts a deleted claim by up to ten minutes.
      - alert: AddaxClaimWaiting
        expr: addax_claim_waiting == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Claim {{ $labels.pvc_namespace }}/{{ $labels.pvc }} waits for its automatic restore"
          runbook_url: docs/runbooks/AddaxClaimWaiting.md
      # A volume has no robustness until it has been created, and no size either.
      - alert: AddaxVolumeUnknown
        expr: >-
          addax_volume_robustness{robustness="unknown"} and on (volume) addax_volume_size_bytes
          unless on (volume) addax_volume_recovery_hold == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is in an unknown state"
          runbook_url: docs/runbooks/AddaxVolumeUnknown.md
      - alert: AddaxHostDenied
        expr: addax_volume_host_denied == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} does not admit a host that requests it"
          runbook_url: docs/runbooks/AddaxHostDenied.md
      - alert: AddaxDeletionStuck
        expr: addax_volume_deletion_stuck == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The deletion of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }}, or of one of its snapshots or replicas, is stuck"
          runbook_url: docs/runbooks/AddaxDeletionStuck.md
      - alert: AddaxCopyStuck
        expr: addax_volume_copy_stuck == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A copy of data into volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is stuck"
          runbook_url: docs/runbooks/AddaxCopyStuck.md
      - alert: AddaxVolumeRecoveryHold
        expr: addax_volume_recovery_hold == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is on hold because its membership record may be stale"
          runbook_url: docs/runbooks/AddaxVolumeRecoveryHold.md
      - alert: AddaxVolumeDegraded
        expr: >-
          addax_volume_replicas_in_sync < addax_volume_replicas_desired
          or on (volume) addax_volume_robustness{robustness="degraded"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} has been degraded for 30 minutes"
          runbook_url: docs/runbooks/AddaxVolumeDegraded.md
      - alert: AddaxReplicaSlow
        expr: addax_volume_replicas_slow > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} has a replica that is much slower than its peers"
          runbook_url: docs/runbooks/AddaxReplicaSlow.md
      - alert: AddaxDiskNotReady
        expr: addax_disk_ready == 0 and on (node) addax_node_ready == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is not ready"
          runbook_url: docs/runbooks/AddaxDiskNotReady.md
      - alert: AddaxDiskErrors
        expr: sum by (node, disk) (addax_disk_errors - min_over_time(addax_disk_errors[1h])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} has had I/O errors in the last hour"
          runbook_url: docs/runbooks/AddaxDiskErrors.md
      - alert: AddaxDiskFailing
        expr: addax_disk_failing == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is failing and gets no new replicas"
          runbook_url: docs/runbooks/AddaxDiskFailing.md
      - alert: AddaxDiskDamaged
        expr: addax_disk_damaged_lvols > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} has lvols with damaged metadata"
          runbook_url: docs/runbooks/AddaxDiskDamaged.md
      # The setting storage-minimal-available-percentage is the threshold of the condition LowSpace, and so of this alert.
      - alert: AddaxDiskFull
        expr: addax_disk_low_space == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is low on space"
          runbook_url: docs/runbooks/AddaxDiskFull.md
      - alert: AddaxSnapshotDropped
        expr: addax_volume_snapshots_dropped > 0
        labels: { severity: warning }
        annotations:
          summary: "A disk has dropped a snapshot of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }}"
          runbook_url: docs/runbooks/AddaxSnapshotDropped.md
      - alert: AddaxNodeNotReady
        expr: addax_node_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The manager or agent of node {{ $labels.node }} is not responding"
          runbook_url: docs/runbooks/AddaxNodeNotReady.md
      - alert: AddaxRecurringJobFailed
        expr: addax_recurring_job_failed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Recurring job {{ $labels.job }} has failed on volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }}"
          runbook_url: docs/runbooks/AddaxRecurringJobFailed.md
      - alert: AddaxBackupOverdue
        expr: addax_volume_backup_overdue == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A scheduled backup of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is overdue or was never made"
          runbook_url: docs/runbooks/AddaxBackupOverdue.md
      - alert: AddaxStandbyBehind
        expr: addax_volume_standby_behind == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Standby volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is behind its source"
          runbook_url: docs/runbooks/AddaxStandbyBehind.md
      - alert: AddaxBackupTargetUnavailable
        expr: addax_backup_target_available == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Backup target {{ $labels.target }} cannot be listed"
          runbook_url: docs/runbooks/AddaxBackupTargetUnavailable.md
      - alert: AddaxObjectLockFailing
        expr: addax_backup_target_lock_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An object lock in backup target {{ $labels.target }} is not being extended"
          runbook_url: docs/runbooks/AddaxObjectLockFailing.md
      - alert: AddaxSystemBackupFailing
        expr: addax_system_backup_failing == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "System backups to target {{ $labels.target }} are failing"
          runbook_url: docs/runbooks/AddaxSystemBackupFailing.md
      # The two thresholds of 26 hours suit daily backups. Adjust them to your schedule.
      - alert: AddaxBackupStale
        expr: time() - addax_volume_last_backup_timestamp_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The newest backup of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is more than 26 hours old"
          runbook_url: docs/runbooks/AddaxBackupStale.md
      - alert: AddaxStandbyStale
        expr: time() - addax_volume_standby_timestamp_seconds > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The data in standby volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is more than 26 hours old"
          runbook_url: docs/runbooks/AddaxStandbyStale.md
      - alert: AddaxBackupFailing
        expr: addax_volume_backup_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The latest backup of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is failing"
          runbook_url: docs/runbooks/AddaxBackupFailing.md
      - alert: AddaxRestoreFailing
        expr: addax_volume_restore_failing == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The restore of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} is failing"
          runbook_url: docs/runbooks/AddaxRestoreFailing.md
      - alert: AddaxVolumeErrors
        expr: increase(addax_volume_io_errors_total[5m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} has returned I/O errors"
          runbook_url: docs/runbooks/AddaxVolumeErrors.md
      - alert: AddaxReplicaSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (le, volume, replica, pvc, pvc_namespace) (rate(addax_replica_io_seconds_bucket[5m]))) > 0.5
        for: 15m
        labels: { severity: warning, threshold: absolute }
        annotations:
          summary: "Replica {{ $labels.replica }} of volume {{ $labels.volume }}{{ with $labels.pvc }} (claim {{ $labels.pvc_namespace }}/{{ . }}){{ end }} has a p99 latency above 500 ms"
          runbook_url: docs/runbooks/AddaxReplicaSlow.md
