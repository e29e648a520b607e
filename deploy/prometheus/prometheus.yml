# An example configuration of Prometheus for a cluster, with the alerts beside this file. It scrapes /metrics at each
# node's admin address.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: ringway
    static_configs:
      - targets: ["127.0.0.1:9400", "127.0.0.1:9401", "127.0.0.1:9402"]
        labels: { cluster: example }
