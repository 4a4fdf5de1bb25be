"""What `learn --best` concludes from the validation accuracies of the models that it has tried."""

from collections.abc import Sequence
from math import sqrt
from typing import Final

from bitfleet.model import NetworkResult
from protocol.networks import PRETRAINED

OUT_OF_REACH: Final = 2 / 3
"""A frozen network with this share of the others' mistakes knows things that fine-tuning would not teach them."""


def choose_result(results: Sequence[NetworkResult], pictures: int) -> NetworkResult:
    """Return the fastest of those within one standard error of the most accurate.

    L. Breiman et al., "Classification and Regression Trees", 1984, section 3.4.3. A rung that was fine-tuned replaces
    its pretrained form, because the fleet's release check has compared the two more finely.
    """
    tuned = {(result.network, result.rung) for result in results if result.fine_tuned}
    candidates = [result for result in results if result.fine_tuned or (result.network, result.rung) not in tuned]
    least = min(map(_error_rate, candidates))
    smoothed = (least * pictures + 2) / (pictures + 4)  # a perfect score on few pictures is still uncertain
    limit = least + sqrt(smoothed * (1 - smoothed) / pictures)
    equals = (result for result in candidates if _error_rate(result) <= limit)
    return min(equals, key=lambda result: result.cost.latency_ms)


def worth_fine_tuning(results: Sequence[NetworkResult], pictures: int) -> NetworkResult | None:
    """Return the network that trains fastest, unless fine-tuning is unlikely to change the choice."""
    trainable = [result for result in results if not is_frozen(result.network)]
    if not trainable:
        return None
    leader = choose_result(results, pictures)
    if is_frozen(leader.network) and _error_rate(leader) <= OUT_OF_REACH * min(map(_error_rate, trainable)):
        return None
    return min(trainable, key=lambda result: result.size_bytes)


def is_frozen(network: str) -> bool:
    return network in PRETRAINED and PRETRAINED[network].is_frozen


def _error_rate(result: NetworkResult) -> float:
    return 1 - (result.validation or 0.0)
