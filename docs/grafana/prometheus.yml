# What Prometheus needs to know of an aggregator that other machines reach. Two files belong beside this one, readable by the
# user who runs Prometheus: the token that 'bitfleet service user add prometheus' prints, and a copy of tls/ca.crt in the
# aggregator's state folder. On the aggregator's own machine, at 127.0.0.1:8700 without TLS, leave out scheme and tls_config.
scrape_configs:
  - job_name: bitfleet
    scrape_interval: 30s
    scheme: https
    tls_config:
      ca_file: bitfleet-ca.crt
      server_name: localhost # which every aggregator's certificate has, whatever its address
    authorization:
      credentials_file: bitfleet-token
    static_configs:
      - targets: ["10.0.0.2:8700"]
