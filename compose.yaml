# Three nodes on a laptop that train the digits task together, on CPU; beside them Prometheus, with the alerts, and
# Grafana, with the dashboard.
#
#   docker compose build
#   docker compose up --detach
#   docker compose exec node-0 adpsgd-node status --watch
#
# The run on one page: http://127.0.0.1:8400. Dashboard: http://127.0.0.1:3000/d/adpsgd. Alerts:
# http://127.0.0.1:9090/alerts. More in docs/deployment/compose.md.

name: adpsgd

x-environment: &environment
  ADPSGD_RUN: digits
  ADPSGD_LISTEN: 0.0.0.0:7400
  ADPSGD_HTTP: 0.0.0.0:8400
  # Any live one of them will do; a node knows its own address in the list.
  ADPSGD_SEEDS: node-0:7400,node-1:7400,node-2:7400
  # The service `key` makes it: only who has it is let in.
  ADPSGD_KEY_FILE: /etc/adpsgd-key/run.key
  ADPSGD_OUTPUT: /runs
  # A node whose run is over stays, so that its status, metrics and model can be looked at; and is not started anew.
  ADPSGD_STAY: "true"
  # torch would start a thread for every core of the machine, not of the container.
  OMP_NUM_THREADS: "1"

x-node: &node
  image: adpsgd-node:0.9.0
  # Passes over the digits by all nodes together: EPOCHS=1000 docker compose up --detach
  # The number is part of the command, so that it goes when your own script replaces the command.
  command: ["up", "--epochs=${EPOCHS:-200}"]
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The script's scratch space, and the admin socket.
  tmpfs: ["/tmp:size=64m,mode=1777"]
  # More than --drain-timeout (30 s): a stopped node settles, hands over what it learnt, and writes a checkpoint.
  stop_grace_period: 60s
  restart: unless-stopped
  deploy:
    resources:
      limits:
        cpus: "1.0"
        memory: 1G

services:
  # Makes the run's key, once.
  key:
    <<: *node
    command: ["key", "new", "--keep", "/runs/run.key"]
    restart: "no"
    volumes: ["key:/runs"]

  node-0:
    <<: *node
    # Here alone: three services that build one tag at the same time get in each other's way.
    build:
      context: .
      args:
        # Where torch comes from; empty: wherever pip is configured to look. See the Dockerfile.
        TORCH_INDEX_URL: ${TORCH_INDEX_URL:-}
    environment:
      <<: *environment
      ADPSGD_NAME: node-0
      ADPSGD_ADVERTISE: node-0:7400
    # The status page, for this machine alone; it shows the other nodes, too.
    ports: ["127.0.0.1:8400:8400"]
    volumes: ["runs-0:/runs", "key:/etc/adpsgd-key:ro"]
    depends_on: &after_key
      key:
        condition: service_completed_successfully

  node-1:
    <<: *node
    environment:
      <<: *environment
      ADPSGD_NAME: node-1
      ADPSGD_ADVERTISE: node-1:7400
    volumes: ["runs-1:/runs", "key:/etc/adpsgd-key:ro"]
    depends_on: *after_key

  node-2:
    <<: *node
    environment:
      <<: *environment
      ADPSGD_NAME: node-2
      ADPSGD_ADVERTISE: node-2:7400
    volumes: ["runs-2:/runs", "key:/etc/adpsgd-key:ro"]
    depends_on: *after_key

  prometheus:
    image: prom/prometheus:v3.7.3
    ports: ["127.0.0.1:9090:9090"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes:
      - ./deploy/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/monitoring:/etc/prometheus/monitoring:ro
      - prometheus:/prometheus
    restart: unless-stopped
    deploy:
      resources:
        limits:
          cpus: "0.5"
          memory: 512M

  grafana:
    image: grafana/grafana:12.3.1
    ports: ["127.0.0.1:3000:3000"]
    environment:
      # Whoever reaches the port, which is open to this machine alone, may look; nobody can log in and change anything.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/tmp:size=64m,mode=1777", "/var/lib/grafana:size=256m,mode=1777"]
    volumes:
      - ./deploy/monitoring/grafana-datasource.yml:/etc/grafana/provisioning/datasources/adpsgd.yml:ro
      - ./deploy/monitoring/grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/adpsgd.yml:ro
      - ./deploy/monitoring/dashboard.json:/etc/grafana/dashboards/adpsgd.json:ro
    restart: unless-stopped
    deploy:
      resources:
        limits:
          cpus: "0.5"
          memory: 512M

volumes:
  key:
  # One a node: checkpoints, and the number of its last life.
  runs-0:
  runs-1:
  runs-2:
  prometheus:
