"""Leaf aggregators sum the updates of their own devices, and a root aggregator merges their sums.

They communicate through a PostgreSQL database (`exchange`). The rest of the aggregator sees them through `peers`, which
`registry` implements for a root, and `client` for a leaf.
"""
