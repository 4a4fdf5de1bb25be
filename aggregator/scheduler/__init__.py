"""Connects the planner to the database: `snapshot` reads for it, and `decisions` carries out what it has chosen.

The other files keep the energy ledger, and have the queries about trainers, the ladder and tasks.
"""
