# Scrapes a Dray cluster. Replace the schedulers' addresses, and create the certificate as docs/monitoring.md says.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: dray-scheduler
    scheme: https
    tls_config: &tls { ca_file: dray/ca.pem, cert_file: dray/cert.pem, key_file: dray/key.pem, server_name: dray }
    # With one entry for each scheduler, discovery survives the loss of any.
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/schedulers", tls_config: *tls }
      - { url: "https://192.0.2.2:7000/metrics/targets/schedulers", tls_config: *tls }
      - { url: "https://192.0.2.3:7000/metrics/targets/schedulers", tls_config: *tls }

  # Nodes and tasks aren't trusted. They must not raise or silence the alerts about others, flood Prometheus, or
  # redirect it.
  - job_name: dray-node
    scheme: https
    tls_config: { <<: *tls, server_name: dray-node }
    follow_redirects: false
    sample_limit: 100000
    body_size_limit: 32MB
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/nodes", tls_config: *tls }
      - { url: "https://192.0.2.2:7000/metrics/targets/nodes", tls_config: *tls }
      - { url: "https://192.0.2.3:7000/metrics/targets/nodes", tls_config: *tls }
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: "(container|machine|process|dray_(agent|build|certificate|volume_used|volume_available))_.*"
        action: keep

  # The tasks that have a port named `metrics`.
  - job_name: dray-workload
    # Prometheus 3 needs this line for tasks that send no Content-Type. Prometheus 2 rejects it.
    # fallback_scrape_protocol: PrometheusText0.0.4
    follow_redirects: false
    sample_limit: 100000
    body_size_limit: 32MB
    http_sd_configs:
      - { url: "https://192.0.2.1:7000/metrics/targets/workloads", tls_config: *tls }
      - { url: "https://192.0.2.2:7000/metrics/targets/workloads", tls_config: *tls }
      - { url: "https://192.0.2.3:7000/metrics/targets/workloads", tls_config: *tls }
    metric_relabel_configs:
      - { source_labels: [__name__], regex: "(dray|container|machine)_.*", action: drop }
