"""Fleets on one machine: simulations for research, the demo, and the local fleets that they run on."""
