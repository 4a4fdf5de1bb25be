"""Connects the planner to the database: `snapshot` reads for it, and `decisions` writes what it has chosen.

`work` turns the next action into a round. The other files keep the energy ledger, and have the queries about trainers,
the ladder and tasks.
"""
