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
            exp_annotations:
              summary: Volume v (claim shop/orders) has been degraded for 30 minutes
              runbook_url: docs/runbooks/AddaxVolumeDegraded.md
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
            exp_annotations:
              summary: Volume v has been degraded for 30 minutes
              runbook_url: docs/runbooks/AddaxVolumeDegraded.md
  - interval: 1m
    input_series:
      - { series: 'addax_volume_replicas_slow{volume="v"}', values: 1x10 }
      - { series: 'addax_volume_replicas_slow{volume="recovered"}', values: 1 1 1 0x7 }
    alert_rule_test:
      - eval_time: 8m
        alertname: AddaxReplicaSlow
        exp_alerts:
          - exp_labels: { severity: warning, volume: v }
            exp_annotations:
              summary: Volume v has a replica that is much slower than its peers
              runbook_url: docs/runbooks/AddaxReplicaSlow.md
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
            exp_annotations:
              summary: Disk d of node up is not ready
              runbook_url: docs/runbooks/AddaxDiskNotReady.md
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
            exp_annotations:
              summary: Disk d of node a has had I/O errors in the last hour
              runbook_url: docs/runbooks/AddaxDiskErrors.md
      - { eval_time: 80m, alertname: AddaxDiskErrors }
      - eval_time: 80m
        alertname: AddaxDiskFailing
        exp_alerts:
          - exp_labels: { severity: warning, node: a, disk: d }
            exp_annotations:
              summary: Disk d of node a is failing and gets no new replicas
              runbook_url: docs/runbooks/AddaxDiskFailing.md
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
            exp_annotations:
              summary: The newest backup of volume old is more than 26 hours old
              runbook_url: docs/runbooks/AddaxBackupStale.md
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
              runbook_url: docs/runbooks/AddaxSystemBackupFailing.md
      - eval_time: 6m
        alertname: AddaxBackupOverdue
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: A scheduled backup of volume a is overdue or was never made
              runbook_url: docs/runbooks/AddaxBackupOverdue.md
      - eval_time: 6m
        alertname: AddaxStandbyBehind
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: Standby volume a is behind its source
              runbook_url: docs/runbooks/AddaxStandbyBehind.md
      - eval_time: 6m
        alertname: AddaxObjectLockFailing
        exp_alerts:
          - exp_labels: { severity: warning, target: a }
            exp_annotations:
              summary: An object lock in backup target a is not being extended
              runbook_url: docs/runbooks/AddaxObjectLockFailing.md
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
              runbook_url: docs/runbooks/AddaxDiskFull.md
      - eval_time: 2m
        alertname: AddaxSnapshotDropped
        exp_alerts:
          - exp_labels: { severity: warning, volume: a }
            exp_annotations:
              summary: A disk has dropped a snapshot of volume a
              runbook_url: docs/runbooks/AddaxSnapshotDropped.md
  # Manager b loses the API server first, then manager a. At last, Prometheus loses both.
  - interval: 1m
    input_series:
      - { series: 'addax_manager_current{node="a"}', values: 1x9 0x9 stale }
      - { series: 'addax_manager_current{node="b"}', values: 0x19 stale }
    alert_rule_test:
      - { eval_time: 8m, alertname: AddaxControlPlaneDown }
      - eval_time: 8m
        alertname: AddaxMetricsStale
        exp_alerts:
          - exp_labels: { severity: warning, node: b }
            exp_annotations:
              summary: "The manager of node b cannot use the API server, and has withdrawn its metrics"
              runbook_url: docs/runbooks/AddaxMetricsStale.md
      - { eval_time: 18m, alertname: AddaxMetricsStale }
      - eval_time: 18m
        alertname: AddaxControlPlaneDown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "No Addax manager can use the API server, so the state of all volumes is unknown"
              runbook_url: docs/runbooks/AddaxControlPlaneDown.md
      - eval_time: 28m
        alertname: AddaxMetricsMissing
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Prometheus scrapes no Addax manager, so no other Addax alert can fire"
              runbook_url: docs/runbooks/AddaxMetricsMissing.md
  - interval: 1m
    input_series:
      - { series: 'addax_manager_current{node="a",instance="a"}', values: 1x15 }
      - { series: 'addax_objects{kind="Node",instance="a"}', values: 2x15 }
      - { series: 'addax_node_ready{node="a",instance="a"}', values: 1x15 }
      - { series: 'addax_component_ready{component="addax-csi-controller"}', values: 0x15 }
      - { series: 'addax_component_ready{component="addax-csi-node",node="a"}', values: 0x15 }
      - { series: 'addax_claim_without_volume{pvc="data",pvc_namespace="shop"}', values: 1x15 }
    alert_rule_test:
      - eval_time: 3m
        alertname: AddaxClaimWithoutVolume
        exp_alerts:
          - exp_labels: { severity: critical, pvc: data, pvc_namespace: shop }
            exp_annotations:
              summary: Claim shop/data is bound, but its volume does not exist
              runbook_url: docs/runbooks/AddaxClaimWithoutVolume.md
      - eval_time: 12m
        alertname: AddaxMetricsMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Prometheus does not scrape every Addax manager, so some volumes are not monitored"
              runbook_url: docs/runbooks/AddaxMetricsMissing.md
      - eval_time: 6m
        alertname: AddaxComponentDown
        exp_alerts:
          - exp_labels: { severity: critical, component: addax-csi-controller }
            exp_annotations:
              summary: "The CSI controller has no ready pod, so no claim can be provisioned or attached"
              runbook_url: docs/runbooks/AddaxComponentDown.md
          - exp_labels: { severity: warning, component: addax-csi-node, node: a }
            exp_annotations:
              summary: addax-csi-node has no ready pod on node a
              runbook_url: docs/runbooks/AddaxComponentDown.md
