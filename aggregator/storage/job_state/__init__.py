"""A job's stored state, as typed queries and changes. The ladder and retention compose no SQL of their own.

Queries avoid times as arguments, so that their statements can be reused (`aggregator.storage.queries`).
Their cost must not grow with the number of past rounds and versions.
"""
