# Run with `promtool test rules`. Each alert is silent at first, and later fires only for the series that are wrong.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="dray-scheduler",instance="scheduler-1"}', values: 0x130 }
      - { series: 'up{job="dray-scheduler",instance="scheduler-2"}', values: 1x130 }
    alert_rule_test:
      - { alertname: DraySchedulerDown, eval_time: 0m }
      - alertname: DraySchedulerDown
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, job: dray-scheduler, instance: scheduler-1 }
            exp_annotations:
              summary: "scheduler-1 is down, or Prometheus can't scrape it."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayschedulerdown
  - interval: 1m
    input_series:
      - { series: 'dray_raft_is_leader{instance="scheduler-1"}', values: 1x10 0x120 }
    alert_rule_test:
      - { alertname: DrayNoLeader, eval_time: 0m }
      - alertname: DrayNoLeader
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "No scheduler is the leader, or Prometheus reaches none."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynoleader
  - interval: 1m
    input_series:
      - { series: 'dray_raft_term{instance="scheduler-1"}', values: 1x90 1+1x40 }
    alert_rule_test:
      - { alertname: DrayFrequentElections, eval_time: 0m }
      - alertname: DrayFrequentElections
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The schedulers keep electing leaders."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayfrequentelections
  - interval: 1m
    input_series:
      - { series: 'dray_raft_write_duration_seconds_bucket{instance="scheduler-1",le="0.25"}', values: 0+9x130 }
      - { series: 'dray_raft_write_duration_seconds_bucket{instance="scheduler-1",le="1.0"}', values: 0+10x130 }
      - { series: 'dray_raft_write_duration_seconds_bucket{instance="scheduler-1",le="+Inf"}', values: 0+10x130 }
    alert_rule_test:
      - { alertname: DraySlowRaftWrites, eval_time: 0m }
      - alertname: DraySlowRaftWrites
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, instance: scheduler-1 }
            exp_annotations:
              summary: "scheduler-1 takes more than 250 ms to sync its log."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayslowraftwrites
  - interval: 1m
    input_series:
      - { series: 'dray_cluster_on_hold', values: 0x10 1x120 }
    alert_rule_test:
      - { alertname: DrayClusterOnHold, eval_time: 0m }
      - alertname: DrayClusterOnHold
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "The cluster is on hold, and refuses changes."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayclusteronhold
  - interval: 1m
    input_series:
      - { series: 'dray_api_requests_total{code="Internal"}', values: 0x10 0+1x120 }
      - { series: 'dray_api_requests_total{code="Ok"}', values: 0+9x130 }
    alert_rule_test:
      - { alertname: DrayApiErrors, eval_time: 0m }
      - alertname: DrayApiErrors
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "More than 5% of API calls fail on the server's side."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayapierrors
  - interval: 1m
    input_series:
      - { series: 'dray_certificate_expiration_timestamp_seconds{instance="node-1"}', values: 86400x130 }
      - { series: 'dray_certificate_expiration_timestamp_seconds{instance="node-2"}', values: 400000x130 }
    alert_rule_test:
      - { alertname: DrayCertificateExpiring, eval_time: 0m }
      - alertname: DrayCertificateExpiring
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, instance: node-1 }
            exp_annotations:
              summary: "The certificate of node-1 expires in less than two days."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draycertificateexpiring
  - interval: 1m
    input_series:
      - { series: 'dray_state_backup_last_success_timestamp_seconds{instance="scheduler-1"}', values: 0x130 }
      - { series: 'dray_state_backup_interval_seconds{instance="scheduler-1"}', values: 600x130 }
      - { series: 'dray_state_backup_last_success_timestamp_seconds{instance="scheduler-2"}', values: 0+60x130 }
      - { series: 'dray_state_backup_interval_seconds{instance="scheduler-2"}', values: 600x130 }
    alert_rule_test:
      - { alertname: DrayStateBackupOverdue, eval_time: 0m }
      - alertname: DrayStateBackupOverdue
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, instance: scheduler-1 }
            exp_annotations:
              summary: "scheduler-1 has stopped backing up the cluster's state."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draystatebackupoverdue
  - interval: 1m
    input_series:
      - { series: 'dray_node_ready{instance="old",node="a"}', values: 0x118 stale }
      - { series: 'dray_node_ready{instance="new",node="a"}', values: _x120 0x10 }
      - { series: 'dray_node_ready{node="b"}', values: 0x130 }
      - { series: 'dray_node_drained{node="b"}', values: 1x130 }
    alert_rule_test:
      - { alertname: DrayNodeLost, eval_time: 0m }
      - alertname: DrayNodeLost
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: critical, node: a }
            exp_annotations:
              summary: "Node a is lost."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynodelost
  - interval: 1m
    input_series:
      - { series: 'up{job="dray-node",node="a"}', values: 0x130 }
      - { series: 'dray_node_ready{node="a"}', values: 1x130 }
      - { series: 'up{job="dray-node",node="c"}', values: 0x130 }
      - { series: 'dray_node_ready{node="c"}', values: 0x130 }
    alert_rule_test:
      - { alertname: DrayNodeNotScraped, eval_time: 0m }
      - alertname: DrayNodeNotScraped
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, job: dray-node, node: a }
            exp_annotations:
              summary: "Prometheus can't scrape node a, although it is ready."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynodenotscraped
  - interval: 1m
    input_series:
      - { series: 'dray_node_disk_pressure{node="a"}', values: 1x130 }
      - { series: 'dray_node_disk_pressure{node="b"}', values: 0x130 }
    alert_rule_test:
      - { alertname: DrayNodeDiskPressure, eval_time: 0m }
      - alertname: DrayNodeDiskPressure
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, node: a }
            exp_annotations:
              summary: "The disk of node a is nearly full."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynodediskpressure
  - interval: 1m
    input_series:
      - { series: 'dray_node_probe_failing{node="a",probe="Disk"}', values: 1x130 }
      - { series: 'dray_node_probe_failing{node="a",probe="DNS"}', values: 0x130 }
    alert_rule_test:
      - { alertname: DrayNodeProbeFailing, eval_time: 0m }
      - alertname: DrayNodeProbeFailing
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: critical, node: a, probe: Disk }
            exp_annotations:
              summary: "The Disk probe of node a fails."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynodeprobefailing
  - interval: 1m
    input_series:
      - { series: 'dray_node_cpu_usage_cores{node="a"}', values: 2x130 }
      - { series: 'dray_node_cpu_capacity_cores{node="a"}', values: 2x130 }
      - { series: 'dray_node_memory_usage_bytes{node="b"}', values: 90x130 }
      - { series: 'dray_node_memory_capacity_bytes{node="b"}', values: 100x130 }
    alert_rule_test:
      - { alertname: DrayNodeSaturated, eval_time: 0m }
      - alertname: DrayNodeSaturated
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, node: a }
            exp_annotations:
              summary: "Node a is saturated, and the balancer hasn't relieved it."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draynodesaturated
  - interval: 1m
    input_series:
      - { series: 'dray_workload_replicas_desired{namespace="shop",workload="db"}', values: 2x130 }
      - { series: 'dray_workload_replicas_ready{namespace="shop",workload="db"}', values: 1x130 }
      - { series: 'dray_workload_replicas_desired{namespace="shop",workload="web"}', values: 2x130 }
      - { series: 'dray_workload_replicas_ready{namespace="shop",workload="web"}', values: 3x130 }
    alert_rule_test:
      - { alertname: DrayWorkloadNotReady, eval_time: 0m }
      - alertname: DrayWorkloadNotReady
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, workload: db }
            exp_annotations:
              summary: "Workload db.shop lacks ready tasks."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayworkloadnotready
  - interval: 1m
    input_series:
      - { series: 'dray_task_pending_seconds{namespace="shop",pod="db-0"}', values: 0+60x130 }
    alert_rule_test:
      - { alertname: DrayTaskPending, eval_time: 0m }
      - alertname: DrayTaskPending
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0 }
            exp_annotations:
              summary: "No node can take task db-0.shop."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draytaskpending
  - interval: 1m
    input_series:
      - { series: 'dray_task_restarts_total{namespace="shop",pod="db-0"}', values: 0+1x130 }
      - { series: 'dray_task_restarts_total{namespace="shop",pod="db-1"}', values: 50x100 51x30 }
    alert_rule_test:
      - { alertname: DrayTaskCrashLooping, eval_time: 0m }
      - alertname: DrayTaskCrashLooping
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0 }
            exp_annotations:
              summary: "Task db-0.shop keeps restarting."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draytaskcrashlooping
  - interval: 1m
    input_series:
      - { series: 'dray_task_migration_failures{namespace="shop",pod="db-0"}', values: 3x130 }
      - { series: 'dray_task_migration_failures{namespace="shop",pod="db-1"}', values: 1x130 }
    alert_rule_test:
      - { alertname: DrayMigrationsFailing, eval_time: 0m }
      - alertname: DrayMigrationsFailing
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0 }
            exp_annotations:
              summary: "The last migrations of task db-0.shop were all aborted."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draymigrationsfailing
  - interval: 1m
    input_series:
      - { series: 'dray_migration_freeze_seconds_count{instance="a"}', values: 5x99 stale }
      - { series: 'dray_migration_freeze_seconds_bucket{instance="a",le="2.5"}', values: 5x99 stale }
      - { series: 'dray_migration_freeze_seconds_count{instance="b"}', values: _x100 6x30 }
      - { series: 'dray_migration_freeze_seconds_bucket{instance="b",le="2.5"}', values: _x100 5x30 }
    alert_rule_test:
      - { alertname: DrayLongFreezes, eval_time: 0m }
      - alertname: DrayLongFreezes
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: info }
            exp_annotations:
              summary: "A migration has frozen a task for more than 2.5 seconds."
              runbook_url: file:///usr/share/doc/dray/alerts.md#draylongfreezes
  - interval: 1m
    input_series:
      - { series: 'dray_volume_replica_lag_seconds{namespace="shop",pod="db-0"}', values: 0+60x130 }
      - { series: 'dray_volume_replica_max_lag_seconds{namespace="shop",pod="db-0"}', values: 240x130 }
      - { series: 'dray_volume_replica_lag_seconds{namespace="shop",pod="db-1"}', values: 50x130 }
      - { series: 'dray_volume_replica_max_lag_seconds{namespace="shop",pod="db-1"}', values: 240x130 }
    alert_rule_test:
      - { alertname: DrayReplicaLagging, eval_time: 0m }
      - alertname: DrayReplicaLagging
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0 }
            exp_annotations:
              summary: "The replica of the volumes of db-0.shop is too old for an automatic failover."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayreplicalagging
  - interval: 1m
    input_series:
      - { series: 'dray_volume_available_bytes{namespace="shop",pod="db-0",volume="data"}', values: 5x130 }
      - { series: 'dray_volume_used_bytes{namespace="shop",pod="db-0",volume="data"}', values: 95x130 }
      - { series: 'dray_volume_available_bytes{namespace="shop",pod="db-0",volume="wal"}', values: 15x130 }
      - { series: 'dray_volume_used_bytes{namespace="shop",pod="db-0",volume="wal"}', values: 85x130 }
    alert_rule_test:
      - { alertname: DrayVolumeFillingUp, eval_time: 0m }
      - alertname: DrayVolumeFillingUp
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0, volume: data }
            exp_annotations:
              summary: "Volume data of db-0.shop is more than 90% full."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayvolumefillingup
  - interval: 1m
    input_series:
      - { series: 'dray_volume_backup_last_success_timestamp_seconds{namespace="shop",pod="db-0",schedule="nightly"}', values: 0x130 }
      - { series: 'dray_volume_backup_interval_seconds{namespace="shop",pod="db-0",schedule="nightly"}', values: 600x130 }
    alert_rule_test:
      - { alertname: DrayVolumeBackupOverdue, eval_time: 0m }
      - alertname: DrayVolumeBackupOverdue
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, pod: db-0, schedule: nightly }
            exp_annotations:
              summary: "Schedule nightly has no recent backup of db-0.shop."
              runbook_url: file:///usr/share/doc/dray/alerts.md#drayvolumebackupoverdue
