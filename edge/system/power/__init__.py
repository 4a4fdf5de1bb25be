"""Devices on batteries and metered links: the charge, what it allows, and sleep between wakes."""
