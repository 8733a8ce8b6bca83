# An example configuration for cairn.rules.yml. See docs/guide/alerts.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - cairn.rules.yml

scrape_configs:
  - job_name: cairn
    scheme: https
    authorization:
      # Holds an API token with the role viewer.
      credentials_file: /etc/prometheus/cairn-token
    static_configs:
      # Every management instance of one cluster. Add an entry for each further cluster.
      - targets: ["node1.example.com:8443", "node2.example.com:8443"]
        labels:
          cluster: stor1
