configuration:
  entities:
    name: Entities
    description: Show the fleet and its devices as sensors. This needs the Mosquitto broker app and the MQTT integration.
  role:
    name: Role of everyone else
    description: >-
      The first person to open the page is an admin. This is the role of all other users of Home Assistant. Viewers look,
      operators add devices and control training, and admins also remove devices and update agents.
  users:
    name: Roles of single users
    description: >-
      Exceptions, by the user name that the person signs in with. If you fill this in before anyone has opened the page,
      add yourself as an admin.
network:
  8700/tcp: Devices join and download models here (HTTPS)
  8701/tcp: Devices send their updates here (MQTT over TLS)
