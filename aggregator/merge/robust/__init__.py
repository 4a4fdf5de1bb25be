"""Byzantine-robust aggregation against broken and malicious devices: clipping, coordinate-wise rules and Krum.

    settle(base, Merging.parse("clip:median+trimmed:0.3"), entries, fetch, folder)

See `rules` and `clipping` for what each rule tolerates and costs, and `Merging` for the syntax of the setting.
"""

from bitfleet.aggregator.merge.robust.rules import EXPECTED, MEAN, Merging
from bitfleet.aggregator.merge.robust.settling import Entry, MergeResult, merge_robustly

__all__ = ["EXPECTED", "MEAN", "Entry", "MergeResult", "Merging", "merge_robustly"]
