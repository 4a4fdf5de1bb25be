# The aggregator on one machine, and an agent for any board; see docs/guides/install.md.
#
#     docker compose up --build --detach
#     docker compose up --build --detach agent
#
# Put the variables into a file named .env. scripts/deploy/compose.yaml runs a root aggregator with leaves.
name: bitfleet

x-hardened: &hardened
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 90s # enough to finish exporting a large model

services:
  aggregator:
    <<: *hardened
    image: bitfleet-aggregator:${VERSION:-local}
    pull_policy: never
    build:
      dockerfile: scripts/deploy/Containerfile
      target: aggregator
    ports: ["8700:8700", "8883:8883"]
    volumes: ["aggregator:/state"]
    mem_limit: ${AGGREGATOR_MEMORY:-2g}

  agent:
    <<: *hardened
    profiles: [agent]
    image: bitfleet-agent:${VERSION:-local}
    pull_policy: never
    build:
      dockerfile: scripts/deploy/Containerfile
      target: agent
    command: ["--data", "/pictures"]
    hostname: ${DEVICE:-device}
    environment:
      BITFLEET_AGGREGATOR: ${AGGREGATOR:-}
      BITFLEET_JOIN_TOKEN: ${TOKEN:-}
    volumes: ["agent:/state", "${PICTURES:-~/pictures}:/pictures:ro"]
    shm_size: 128m # for the weights during fine-tuning, which would otherwise go to the disk
    mem_limit: ${AGENT_MEMORY:-2g}

volumes:
  aggregator:
  agent:
