"""Fleets on one machine: as separate processes, or within this one."""
