# Four nodes, a Redis gateway, an agent, Prometheus and Grafana on one machine: see docs/operate/deployment.md.
name: quorumcache

x-service: &service
  image: quorumcache:0.13.0
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s  # An orderly stop takes up to 25 s.
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  depends_on:
    found: {condition: service_completed_successfully}

services:
  found:
    image: quorumcache:0.13.0
    pull_policy: never
    user: "0"  # Fresh volumes belong to root. The script hands them to the image's user, and ends.
    network_mode: none
    working_dir: /volumes
    entrypoint: [sh, /found.sh, "n0:7411,n1:7411,n2:7411,n3:7411", "10001:10001"]
    healthcheck: {disable: true}
    volumes:
      - ./found.sh:/found.sh:ro
      - admin:/volumes/admin
      - gateway:/volumes/gateway
      - n0:/volumes/n0
      - n1:/volumes/n1
      - n2:/volumes/n2
      - n3:/volumes/n3

  n0:
    <<: *service
    command: node --name n0 --listen 0.0.0.0:7411 --storage sqlite --durability power --data-dir data --log-format json
    volumes: ["n0:/var/lib/quorumcache"]
  n1:
    <<: *service
    command: node --name n1 --listen 0.0.0.0:7411 --storage sqlite --durability power --data-dir data --log-format json
    volumes: ["n1:/var/lib/quorumcache"]
  n2:
    <<: *service
    command: node --name n2 --listen 0.0.0.0:7411 --storage sqlite --durability power --data-dir data --log-format json
    volumes: ["n2:/var/lib/quorumcache"]
  n3:
    <<: *service
    command: node --name n3 --listen 0.0.0.0:7411 --storage sqlite --durability power --data-dir data --log-format json
    volumes: ["n3:/var/lib/quorumcache"]

  gateway:
    <<: *service
    command: >-
      gateway --host 0.0.0.0 --port 6379 --password-file password --tls-cert tls.crt --tls-key tls.key
      --metrics-listen 0.0.0.0:7412 --log-format json
    environment: {HEALTH_URL: "http://127.0.0.1:7412/healthz"}
    ports: ["127.0.0.1:6379:6379"]
    volumes: ["gateway:/var/lib/quorumcache"]

  agent:  # A sidecar for Python workers, which mount the volume sockets. It has the gateway's key.
    <<: *service
    command: agent --socket /run/quorumcache/agent.sock --group 10001 --metrics-listen 0.0.0.0:7413 --log-format json
    environment: {HEALTH_URL: "http://127.0.0.1:7413/healthz"}
    volumes: ["gateway:/var/lib/quorumcache:ro", "sockets:/run/quorumcache"]

  admin:  # docker compose run --rm admin status
    <<: *service
    profiles: [admin]
    restart: "no"
    healthcheck: {disable: true}
    volumes: ["admin:/var/lib/quorumcache"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:  # Everybody on this machine may look, and nobody may log in.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/quorumcache.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasource.yml:/etc/grafana/provisioning/datasources/prometheus.yml:ro
      - ./grafana/quorumcache.json:/etc/grafana/quorumcache.json:ro

volumes: {admin: {}, gateway: {}, n0: {}, n1: {}, n2: {}, n3: {}, prometheus: {}, sockets: {}}
