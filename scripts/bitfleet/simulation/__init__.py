"""Simulates a fleet with the agent's trainer and codecs and the aggregator's decisions, but without a network.

outcomes = run(setups, folder, workers, device, show)
model = final_model(setup, folder)
"""

from bitfleet.simulation.run import final_model, forget, run
from bitfleet.simulation.setup import Interrupted, Outcome, Setup, SimulationError

__all__ = ["Interrupted", "Outcome", "Setup", "SimulationError", "final_model", "forget", "run"]
