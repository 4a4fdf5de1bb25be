# scripts/release fills in the version, and adds the Dockerfile and what it needs.
name: bitfleet
version: "@VERSION@"
slug: bitfleet
description: Train one image classifier on the photographs of all your cameras and boards
arch: [aarch64, amd64]
init: false # the image has its own
tmpfs: true
timeout: 90 # enough to finish exporting a large model
backup: cold # the app stops for the backup, so that database and files match
ingress: true
ingress_stream: true # for uploading agents
panel_icon: mdi:view-grid
panel_title: bitfleet
hassio_api: true # to read the host's address
services: ["mqtt:want"]
ports:
  8700/tcp: 8700
  8701/tcp: 8701
map:
  - type: app_config
options:
  entities: true
  role: none
  users: []
schema:
  entities: bool
  role: list(none|viewer|operator|admin)
  users:
    - name: str(1,)
      role: list(none|viewer|operator|admin)
