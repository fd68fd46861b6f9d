# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
tests:
  # An alert names the claim of its volume.
  - interval: 1m
    input_series:
      - { series: 'addax_volume_replicas_in_sync{volume="v",pvc="orders",pvc_namespace="shop"}', values: 2x40 }
      - { series: 'addax_volume_replicas_desired{volume="v",pvc="orders",pvc_namespace="shop"}', values: 3x40 }
    alert_rule_test:
      - eval_time: 35m
        alertname: AddaxVolumeDegraded
        exp_alerts:
          - exp_labels: { severity: warning, volume: v, pvc: orders, pvc_namespace: shop }
            exp_annotations: { summary: Volume v has been degraded for 30 minutes }
  - interval: 1m
    input_series:
      - { series: 'addax_volume_replicas_in_sync{volume="v"}', values: 2x40 }
      - { series: 'addax_volume_replicas_desired{volume="v"}', values: 3x40 }
    alert_rule_test:
      - { eval_time: 20m, alertname: AddaxVolumeDegraded }
      - eval_time: 35m
        alertname: AddaxVolumeDegraded
        exp_alerts:
          - exp_labels: { severity: warning, volume: v }
            exp_annotations: { summary: Volume v has been degraded for 30 minutes }
  - interval: 1m
    input_series:
      - { series: 'addax_volume_replicas_slow{volume="v"}', values: 1x10 }
      - { series: 'addax_volume_replicas_slow{volume="recovered"}', values: 1 1 1 0x7 }
    alert_rule_test:
      - eval_time: 8m
        alertname: AddaxReplicaSlow
        exp_alerts:
          - exp_labels: { severity: warning, volume: v }
            exp_annotations: { summary: Volume v has a replica that is much slower than its peers }
  # The disks of a node that is down must not raise additional alerts.
  - interval: 1m
    input_series:
      - { series: 'addax_node_ready{node="up"}', values: 1x10 }
      - { series: 'addax_node_ready{node="down"}', values: 0+0x10 }
      - { series: 'addax_disk_ready{node="up",disk="d"}', values: 0+0x10 }
      - { series: 'addax_disk_ready{node="down",disk="d"}', values: 0+0x10 }
    alert_rule_test:
      - eval_time: 8m
        alertname: AddaxDiskNotReady
        exp_alerts:
          - exp_labels: { severity: warning, node: up, disk: d }
            exp_annotations: { summary: Disk d of node up is not ready }
  # The alert about errors ends by itself, but that about a failing disk does not.
  - interval: 1m
    input_series:
      - { series: 'addax_disk_errors{node="a",disk="d",kind="read"}', values: 0 9x90 }
      - { series: 'addax_disk_failing{node="a",disk="d"}', values: 0 1x90 }
    alert_rule_test:
      - eval_time: 5m
        alertname: AddaxDiskErrors
        exp_alerts:
          - exp_labels: { severity: warning, node: a, disk: d }
            exp_annotations: { summary: Disk d of node a has had I/O errors in the last hour }
      - { eval_time: 80m, alertname: AddaxDiskErrors }
      - eval_time: 80m
        alertname: AddaxDiskFailing
        exp_alerts:
          - exp_labels: { severity: warning, node: a, disk: d }
            exp_annotations: { summary: Disk d of node a is failing and gets no new replicas }
  - interval: 1m
    input_series:
      - { series: 'addax_volume_last_backup_timestamp_seconds{volume="old"}', values: 0x1700 }
      - { series: 'addax_volume_last_backup_timestamp_seconds{volume="recent"}', values: 86400x1700 }
    alert_rule_test:
      - { eval_time: 25h, alertname: AddaxBackupStale }
      - eval_time: 27h
        alertname: AddaxBackupStale
        exp_alerts:
          - exp_labels: { severity: warning, volume: old }
            exp_annotations: { summary: The newest backup of volume old is more than 26 hours old }
  - interval: 1m
    input_series:
      - { series: 'addax_volume_backup_overdue{volume="a"}', values: 1x10 }
      - { series: 'addax_volume_standby_behind{volume="a"}', values: 1x10 }
      - { series: 'addax_backup_target_lock_failing{target="a"}', values: 1x10 }
      - { series: 'addax_system_backup_failing{target="a"}', values: 1x10 }
    alert_rule_test:
      - eval_time: 6m
        alertname: AddaxSystemBackupFailing
        exp_alerts:
          - exp_labels: { severity: warning, target: a }
            exp_annotations:
              summary: System backups to target a are failing
              description: Run `addax status` to see the cause.
      - eval_time: 6m
        alertname: AddaxBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: A scheduled backup of volume a is overdue or was never made
              description: Run `addax status` to see the cause.
      - eval_time: 6m
        alertname: AddaxStandbyBehind
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: Standby volume a is behind its source
              description: Run `addax status` to see the cause.
      - eval_time: 6m
        alertname: AddaxObjectLockFailing
        exp_alerts:
          - exp_labels: { severity: warning, target: a }
            exp_annotations:
              summary: An object lock in backup target a is not being extended
              description: Run `addax status` to see the cause.
  - interval: 1m
    input_series:
      - { series: 'addax_disk_low_space{node="a",disk="d"}', values: 1x15 }
      - { series: 'addax_disk_low_space{node="a",disk="relieved"}', values: 1 1 1 0x12 }
      - { series: 'addax_volume_snapshots_dropped{volume="a"}', values: 0 2x14 }
      - { series: 'addax_volume_snapshots_dropped{volume="intact"}', values: 0+0x15 }
    alert_rule_test:
      - eval_time: 12m
        alertname: AddaxDiskFull
        exp_alerts:
          - exp_labels: { severity: warning, node: a, disk: d }
            exp_annotations:
              summary: Disk d of node a is low on space
              description: Run `addax disk show a d`, and see docs/guide/capacity.md.
      - eval_time: 2m
        alertname: AddaxSnapshotDropped
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: A disk has dropped a snapshot of volume a
              description: Run `addax snapshot list a`, and see docs/guide/capacity.md.
