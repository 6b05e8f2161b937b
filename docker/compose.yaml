# Three nodes, a collector of traces, Prometheus and Grafana. README.md beside this file says how to use it; .env has the settings.

x-node: &node
  image: quorate
  build:
    context: ..
    dockerfile: docker/Dockerfile
    target: ${QUORATE_TARGET}
    args:
      BASE: ${QUORATE_BASE}
  environment:
    OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4317
    QUORATE_LOG: ${QUORATE_LOG}
  # The daemons need no privilege.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Healthy: this node may act. It is not before it is in a cluster, nor without quorum, and then no restart helps: let nothing
  # restart nodes for it. The checks leave no traces.
  healthcheck:
    test: ["CMD", "env", "OTEL_TRACES_SAMPLER=always_off", "pvecm", "status", "--timeout", "3s"]
    interval: 5s
    timeout: 5s
    retries: 2
  # Each of the nine daemons may take 15 s to end.
  stop_grace_period: 140s
  restart: unless-stopped

services:
  hp1:
    <<: *node
    hostname: hp1
    ports: ["127.0.0.1:${QUORATE_HP1_PORT}:8006"]
    networks:
      ring: {ipv4_address: 10.78.0.11}
      monitoring: {}
    volumes:
      - ./etc/hp1/node.toml:/etc/quorate/node.toml:ro
      - hp1-corosync:/etc/corosync
      - hp1-state:/var/lib/quorate

  hp2:
    <<: *node
    hostname: hp2
    ports: ["127.0.0.1:${QUORATE_HP2_PORT}:8006"]
    networks:
      ring: {ipv4_address: 10.78.0.12}
      monitoring: {}
    volumes:
      - ./etc/hp2/node.toml:/etc/quorate/node.toml:ro
      - hp2-corosync:/etc/corosync
      - hp2-state:/var/lib/quorate

  hp3:
    <<: *node
    hostname: hp3
    ports: ["127.0.0.1:${QUORATE_HP3_PORT}:8006"]
    networks:
      ring: {ipv4_address: 10.78.0.13}
      monitoring: {}
    volumes:
      - ./etc/hp3/node.toml:/etc/quorate/node.toml:ro
      - hp3-corosync:/etc/corosync
      - hp3-state:/var/lib/quorate

  collector:
    image: otel/opentelemetry-collector:0.129.1
    networks: [monitoring]
    volumes:
      - ./etc/collector/config.yaml:/etc/otelcol/config.yaml:ro
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.5.0
    networks: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./etc/prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.0.2
    networks: [monitoring]
    ports: ["127.0.0.1:3000:3000"]
    environment:
      # Whoever reaches the port may look; this host alone does.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/overview.json
    volumes:
      - ./etc/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./etc/grafana/dashboards:/var/lib/grafana/dashboards:ro
    depends_on: [prometheus]
    restart: unless-stopped

networks:
  # For the nodes alone: it leads nowhere.
  ring:
    internal: true
    ipam:
      config: [{subnet: 10.78.0.0/24}]
  # Metrics, traces and published ports.
  monitoring: {}

volumes:
  hp1-corosync: {}
  hp1-state: {}
  hp2-corosync: {}
  hp2-state: {}
  hp3-corosync: {}
  hp3-state: {}
  prometheus: {}
