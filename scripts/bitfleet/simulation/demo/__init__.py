"""The parts of scripts/demo: its two fleets, their outcome and the report."""
