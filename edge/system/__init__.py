"""The board and its operating system: sensors, the energy account, batteries, the first boot and systemd."""
