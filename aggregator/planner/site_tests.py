"""Results on test pictures, by site, and the comparison of two models on them.

A site is a device with a test folder, or the aggregator with the job's `holdout`. All count alike.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from bitfleet.protocol.classifier.accuracy import are_most
from bitfleet.protocol.classifier.gain import REPORTED_SIGMAS, Difference

AGGREGATOR: Final = ""
"""The site of the job's `holdout`. No device has this name."""
LEAST_TESTED: Final = 20
"""Devices with fewer test pictures than this, all together, only state their own accuracy."""
LEAST_SITES: Final = 3
"""From this many sites on, one alone cannot prove a gain, since it may be faulty or lie."""


@dataclass(frozen=True, slots=True)
class SiteResult:
    """`source` identifies the pictures, and `labels` are their classes."""

    source: str
    pictures: int
    right: int
    labels: frozenset[int] = frozenset()


SiteResults = Mapping[str, SiteResult]
"""By site."""


def pictures_in(results: SiteResults) -> int:
    return sum(each.pictures for each in results.values())


def accuracy_in(results: SiteResults) -> float:
    return sum(each.right for each in results.values()) / pictures_in(results)


def are_enough(results: SiteResults, classes: int) -> bool:
    """Whether they can stand for the fleet. The aggregator has a result only if its pictures can."""
    labels = frozenset[int]().union(*(each.labels for each in results.values()))
    return AGGREGATOR in results or (pictures_in(results) >= LEAST_TESTED and are_most(len(labels), classes))


@dataclass(frozen=True, slots=True)
class PairedTests:
    """The results of two models on the same pictures."""

    before: SiteResults
    after: SiteResults

    @property
    def difference(self) -> Difference:
        return Difference.of_accuracies(accuracy_in(self.before), accuracy_in(self.after), pictures_in(self.after))

    @property
    def rests_on_one_site(self) -> bool:
        """Whether the second model would gain nothing without the site that favours it most."""
        gains = [each.right - self.before[site].right for site, each in self.after.items()]
        return len(gains) >= LEAST_SITES and sum(gains) <= max(gains)

    def is_gain(self, sigmas: float = REPORTED_SIGMAS) -> bool:
        return self.difference.is_gain(sigmas) and not self.rests_on_one_site


def pair_tests(before: SiteResults, after: SiteResults, classes: int) -> PairedTests | None:
    """None unless enough pictures were tested with both models."""
    sites = [
        site
        for site in sorted(before.keys() & after.keys())
        if (before[site].source, before[site].pictures) == (after[site].source, after[site].pictures)
    ]
    paired = PairedTests({site: before[site] for site in sites}, {site: after[site] for site in sites})
    return paired if are_enough(paired.after, classes) else None


@dataclass(frozen=True, slots=True)
class Evidence:
    """What there is to judge fine-tuning by: test pictures, and validation pictures of other days or objects.

    `sources` identifies the test pictures, and `at` is the Unix time.
    """

    tested: int = 0
    validated: int = 0
    sources: str = ""
    at: float = 0.0


GROWTH: Final = 1.5
"""Each comparison costs the devices a second backbone's features, so the evidence has to grow by this factor."""
LEAST_VALIDATED: Final = 10
RENEWED_AFTER_S: Final = 86_400.0
"""Test pictures that were only exchanged count as new after this time."""


def has_new_evidence(judged: Evidence, now: Evidence) -> bool:
    """Whether a fine-tuned backbone is due to be compared with the pretrained one again."""
    is_renewed = now.sources != judged.sources and now.at - judged.at >= RENEWED_AFTER_S
    if now.tested >= LEAST_TESTED and (now.tested >= GROWTH * judged.tested or is_renewed):
        return True
    return now.validated >= max(LEAST_VALIDATED, GROWTH * judged.validated)
