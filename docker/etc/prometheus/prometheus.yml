# What Prometheus reads, how often, and which rules it evaluates.

global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  # One page per node with the metrics of all its daemons (label `daemon`): docs/reference/metrics.md.
  - job_name: quorate
    static_configs:
      - targets: ["hp1:9100", "hp2:9100", "hp3:9100"]
        labels:
          # The alerts judge clusters by this label: one value for each cluster.
          cluster: lab
    relabel_configs:
      # "hp1:9100" is node hp1.
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: node
