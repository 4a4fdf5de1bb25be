"""What `learn` concludes from the validation accuracies of the models that it has tried."""

from collections.abc import Sequence
from typing import Final

from bitfleet.model import NetworkResult
from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.networks import PRETRAINED

SEARCH_SIGMAS: Final = 1.0
"""The standard errors by which a slower model must lead in `learn --best`. From L. Breiman et al., "Classification and
Regression Trees", 1984, section 3.4.3."""
WITHIN_LIMIT_SIGMAS: Final = 0.0
"""The same for `learn` with a limit. All of its models are fast enough, so any lead counts."""
OUT_OF_REACH: Final = 2 / 3
"""A frozen network with this share of the others' mistakes knows things that fine-tuning would not teach them."""


def choose_result(results: Sequence[NetworkResult], pictures: int, sigmas: float = SEARCH_SIGMAS) -> NetworkResult:
    """Return the fastest of those within `sigmas` standard errors of the most accurate.

    A rung that was fine-tuned replaces its pretrained form, because the fleet's release check has compared the two
    more finely.
    """
    tuned = {(result.network, result.rung) for result in results if result.fine_tuned}
    candidates = [result for result in results if result.fine_tuned or (result.network, result.rung) not in tuned]
    best = max(map(_accuracy, candidates))
    equals = (
        result
        for result in candidates
        if not Difference.of_accuracies(best, _accuracy(result), pictures).is_loss(sigmas)
    )
    return min(equals, key=lambda result: result.cost.latency_ms)


def worth_fine_tuning(results: Sequence[NetworkResult], pictures: int) -> NetworkResult | None:
    """Return the network that trains fastest, unless fine-tuning is unlikely to change the choice."""
    trainable = [result for result in results if not is_frozen(result.network)]
    if not trainable or min(map(_error_rate, trainable)) == 0:
        return None
    leader = choose_result(results, pictures)
    if is_frozen(leader.network) and _error_rate(leader) <= OUT_OF_REACH * min(map(_error_rate, trainable)):
        return None
    return min(trainable, key=lambda result: result.size_bytes)


def is_frozen(network: str) -> bool:
    return network in PRETRAINED and PRETRAINED[network].is_frozen


def _accuracy(result: NetworkResult) -> float:
    return result.validation or 0.0


def _error_rate(result: NetworkResult) -> float:
    return 1 - _accuracy(result)
