# Scrapes a Dray cluster. Replace the schedulers' addresses, and create the two files as docs/monitoring.md says.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: dray-scheduler
    scheme: https
    authorization: &token { type: Bearer, credentials_file: dray-token }
    tls_config: &scheduler { ca_file: dray-ca.pem, server_name: dray }
    # With one entry for each scheduler, discovery survives the loss of any.
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/schedulers", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.2:7000/metrics/targets/schedulers", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.3:7000/metrics/targets/schedulers", authorization: *token, tls_config: *scheduler }

  - job_name: dray-node
    scheme: https
    authorization: *token
    tls_config: { ca_file: dray-ca.pem, server_name: dray-node }
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/nodes", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.2:7000/metrics/targets/nodes", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.3:7000/metrics/targets/nodes", authorization: *token, tls_config: *scheduler }

  # The tasks that have a port named `metrics`. Only nodes and tasks reach them, and they never get the token.
  - job_name: dray-workload
    sample_limit: 50000
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/workloads", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.2:7000/metrics/targets/workloads", authorization: *token, tls_config: *scheduler }
      - { url: "https://192.0.2.3:7000/metrics/targets/workloads", authorization: *token, tls_config: *scheduler }
    # A task must not raise or silence the cluster's alerts.
    metric_relabel_configs:
      - { source_labels: [__name__], regex: "(dray|container|machine)_.*", action: drop }
