"""The reference image, `bitfleet flash image`: Debian 13 for Raspberry Pi 3 and 4 with the agent."""
