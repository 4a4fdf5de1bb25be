# A root aggregator, two leaf aggregators and their PostgreSQL on one machine, to try it:
#
#     HOST=192.168.1.5 PASSWORD=… docker compose --file scripts/deploy/compose.yaml up --build
#
# HOST is this machine's address as devices see it. Leaves on separate machines must be able to reach PostgreSQL
# there, over TLS.
name: bitfleet

x-aggregator: &aggregator
  build:
    context: ../..
    dockerfile: scripts/deploy/Containerfile
    target: aggregator
  restart: unless-stopped
  # The root is not read-only, because Compose writes the settings files into it.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 90s
  mem_limit: ${AGGREGATOR_MEMORY:-2g}
  depends_on:
    postgres:
      condition: service_healthy

services:
  postgres:
    image: docker.io/library/postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: bitfleet
      POSTGRES_PASSWORD: ${PASSWORD:?expected a password for PostgreSQL}
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD", "pg_isready", "--username", "bitfleet"]
      interval: 2s

  root:
    <<: *aggregator
    command: ["--config", "/root.toml"]
    configs: [root.toml]
    environment:
      BITFLEET_LEAVES: &exchange postgresql://bitfleet:${PASSWORD}@postgres/bitfleet
    ports: ["8700:8700"]
    volumes: ["root:/state"]

  north:
    <<: *aggregator
    command: ["--config", "/north.toml"]
    configs: [north.toml]
    environment:
      BITFLEET_ROOT: *exchange
    ports: ["8701:8701", "8884:8884"]
    volumes: ["north:/state"]

  south:
    <<: *aggregator
    command: ["--config", "/south.toml"]
    configs: [south.toml]
    environment:
      BITFLEET_ROOT: *exchange
    ports: ["8702:8702", "8885:8885"]
    volumes: ["south:/state"]

configs:
  root.toml:
    content: |
      http_host = "0.0.0.0"
      [job]
      architecture = "resnet18:width=0.25,stem=3x3,input=3x32x32,classes=10"
  north.toml:
    content: |
      leaf = "north"
      http_host = "0.0.0.0"
      http_port = 8701
      broker_host = "0.0.0.0"
      broker_port = 8884
      advertise_http = "https://${HOST:?expected the address of this machine}:8701"
  south.toml:
    content: |
      leaf = "south"
      http_host = "0.0.0.0"
      http_port = 8702
      broker_host = "0.0.0.0"
      broker_port = 8885
      advertise_http = "https://${HOST}:8702"

volumes:
  postgres:
  root:
  north:
  south:
