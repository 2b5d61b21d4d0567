# Scrapes the cluster of compose.yaml. For your own cluster, change the targets, and keep the names of jobs and labels.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: quorumcache-node
    scheme: https
    tls_config:
      insecure_skip_verify: true  # A node makes its own certificate, which no authority has signed.
    sample_limit: 10000  # A faulty node must not fill Prometheus.
    metric_relabel_configs:  # A faulty node must not forge the series of recording rules or of clients.
      - {source_labels: [__name__], regex: "(quorumcache_node|process)_.*", action: keep}
    static_configs:  # `node` is the node's name in cluster.toml.
      - {targets: ["n0:7411"], labels: {cluster: example, node: n0}}
      - {targets: ["n1:7411"], labels: {cluster: example, node: n1}}
      - {targets: ["n2:7411"], labels: {cluster: example, node: n2}}
      - {targets: ["n3:7411"], labels: {cluster: example, node: n3}}

  - job_name: quorumcache-gateway
    static_configs:
      - {targets: ["gateway:7412"], labels: {cluster: example}}

  - job_name: quorumcache-agent
    static_configs:
      - {targets: ["agent:7413"], labels: {cluster: example}}

  # The metrics of an outbox come from a program that has it open, and serves a PrometheusCollector. Add it here:
  # - job_name: application
  #   static_configs:
  #     - {targets: ["application:8000"], labels: {cluster: example}}
