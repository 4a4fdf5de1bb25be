"""Simulates a fleet with the product's own trainer, codec and merge, but without a network.

outcomes = run(setups, folder, workers, device, show)
model = final_model(setup, folder)
"""

from bitfleet.simulation.run import final_model, forget, run
from bitfleet.simulation.setup import Interrupted, Outcome, Setup, SimulationError

__all__ = ["Interrupted", "Outcome", "Setup", "SimulationError", "final_model", "forget", "run"]
