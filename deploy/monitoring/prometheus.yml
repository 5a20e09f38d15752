# Scrapes the cluster of ../cluster.yaml, which has users and TLS. Paths are relative to this file.
# docs/operating/monitoring.md explains how to create the user.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: quorate
    scheme: https
    tls_config: { ca_file: ca.crt }
    basic_auth: { username: prometheus, password_file: prometheus.pass }
    static_configs:
      - targets: ["quorate-1:7201", "quorate-2:7201", "quorate-3:7201"]
