# A Prometheus configuration for two pairvol sites. Put alerts.yml and both password files beside it.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# Each site has its own password, so each needs its own scrape job. The alerts select both by the label job=pairvol.
scrape_configs:
  - job_name: pairvol-berlin
    authorization:
      credentials_file: berlin.token
    static_configs:
      - targets: ["192.0.2.1:8080"]
        labels: {job: pairvol, instance: berlin}

  - job_name: pairvol-paris
    authorization:
      credentials_file: paris.token
    static_configs:
      - targets: ["192.0.2.2:8080"]
        labels: {job: pairvol, instance: paris}
