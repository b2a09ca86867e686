# Alerts for a Dray cluster. docs/alerts.md has their runbooks.
#
# Only the leader describes the cluster. `last_over_time` keeps an alert firing through an election.
groups:
  - name: dray
    rules:
      - alert: DraySchedulerDown
        expr: up{job="dray-scheduler"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down, or Prometheus can't scrape it."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayschedulerdown
      - alert: DrayNoLeader
        expr: absent(dray_raft_is_leader == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No scheduler is the leader, or Prometheus reaches none."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynoleader
      - alert: DrayFrequentElections
        expr: max(changes(dray_raft_term[15m])) > 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The schedulers keep electing leaders."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayfrequentelections
      - alert: DraySlowRaftWrites
        expr: histogram_quantile(0.99, rate(dray_raft_write_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes more than 250 ms to sync its log."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayslowraftwrites
      - alert: DrayClusterOnHold
        expr: max(dray_cluster_on_hold) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster is on hold, and refuses changes."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayclusteronhold
      - alert: DrayApiErrors
        expr: sum(rate(dray_api_requests_total{code=~"Internal|Unknown|Unavailable|DataLoss"}[5m])) / sum(rate(dray_api_requests_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of API calls fail on the server's side."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayapierrors
      - alert: DrayCertificateExpiring
        expr: dray_certificate_expiration_timestamp_seconds - time() < 2 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in less than two days."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draycertificateexpiring
      - alert: DrayStateBackupOverdue
        expr: time() - dray_state_backup_last_success_timestamp_seconds > 3 * dray_state_backup_interval_seconds
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has stopped backing up the cluster's state."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draystatebackupoverdue
      - alert: DrayNodeLost
        expr: max by (node) (last_over_time((dray_node_ready == 0 unless dray_node_drained == 1)[2m:15s]))
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.node }} is lost."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynodelost
      - alert: DrayNodeNotScraped
        expr: up{job="dray-node"} == 0 and on (node) dray_node_ready == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus can't scrape node {{ $labels.node }}, although it is ready."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynodenotscraped
      - alert: DrayNodeProbeFailing
        expr: max by (node, probe) (last_over_time(dray_node_probe_failing[2m])) == 1
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.probe }} probe of node {{ $labels.node }} fails."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynodeprobefailing
      - alert: DrayNodeDiskPressure
        expr: max by (node) (last_over_time(dray_node_disk_pressure[2m])) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of node {{ $labels.node }} is nearly full."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynodediskpressure
      - alert: DrayNodeSaturated
        expr: max by (node) (last_over_time((dray_node_cpu_usage_cores / dray_node_cpu_capacity_cores > 0.95 or dray_node_memory_usage_bytes / dray_node_memory_capacity_bytes > 0.95)[2m:15s]))
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} is saturated, and the balancer hasn't relieved it."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draynodesaturated
      - alert: DrayWorkloadNotReady
        expr: max by (namespace, workload) (last_over_time((dray_workload_replicas_desired - dray_workload_replicas_ready)[2m:15s])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Workload {{ $labels.workload }}.{{ $labels.namespace }} lacks ready tasks."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayworkloadnotready
      - alert: DrayTaskPending
        expr: max by (namespace, pod) (last_over_time(dray_task_pending_seconds[2m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "No node can take task {{ $labels.pod }}.{{ $labels.namespace }}."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draytaskpending
      - alert: DrayTaskCrashLooping
        expr: increase(max by (namespace, pod) (dray_task_restarts_total)[15m:15s]) > 3.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Task {{ $labels.pod }}.{{ $labels.namespace }} keeps restarting."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draytaskcrashlooping
      - alert: DrayMigrationsFailing
        expr: max by (namespace, pod) (last_over_time(dray_task_migration_failures[2m])) >= 3
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The last migrations of task {{ $labels.pod }}.{{ $labels.namespace }} were all aborted."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draymigrationsfailing
      - alert: DrayLongFreezes
        expr: increase(max(dray_migration_freeze_seconds_count - ignoring (le) dray_migration_freeze_seconds_bucket{le="2.5"})[1h:15s]) > 0
        for: 1m
        labels: { severity: info }
        annotations:
          summary: "A migration has frozen a task for more than 2.5 seconds."
          runbook_url: file:///usr/share/doc/dray/alerts.md#draylongfreezes
      - alert: DrayReplicaLagging
        expr: max by (namespace, pod) (last_over_time((dray_volume_replica_lag_seconds > dray_volume_replica_max_lag_seconds)[2m:15s]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The replica of the volumes of {{ $labels.pod }}.{{ $labels.namespace }} is too old for an automatic failover."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayreplicalagging
      - alert: DrayVolumeFillingUp
        expr: min by (namespace, pod, volume) (dray_volume_available_bytes / (dray_volume_available_bytes + dray_volume_used_bytes)) < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Volume {{ $labels.volume }} of {{ $labels.pod }}.{{ $labels.namespace }} is more than 90% full."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayvolumefillingup
      - alert: DrayVolumeBackupOverdue
        expr: max by (namespace, pod, schedule) (last_over_time((time() - dray_volume_backup_last_success_timestamp_seconds > 2 * dray_volume_backup_interval_seconds)[2m:15s]))
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Schedule {{ $labels.schedule }} has no recent backup of {{ $labels.pod }}.{{ $labels.namespace }}."
          runbook_url: file:///usr/share/doc/dray/alerts.md#drayvolumebackupoverdue
