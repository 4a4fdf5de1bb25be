"""When a camera on a budget takes its next frame.

It runs at full speed until the credit is low. From then on it is paced: each look is followed by the pause that pays
for it, at a power that falls with the credit. So the credit settles where looks take just what other work leaves.
"""

from math import inf
from typing import Final

from bitfleet.edge.system.credit import Credit
from bitfleet.protocol.costs.budget import LEAST_SHARE

PACED_BELOW: Final = 0.1
PACED_UNTIL: Final = 0.2
"""Shares of a burst. They differ, so that a stream is not opened for a moment at full speed after each pause."""
POLLING_SHARE: Final = 0.1
"""Scanning a folder and refreshing an open page may each take this share of the budget."""


def is_paced(credit: Credit | None, look_j: float, *, was_paced: bool) -> bool:
    """Whether the credit is too low for full speed. None stands for mains power."""
    if credit is None:
        return False
    share = PACED_UNTIL if was_paced else PACED_BELOW
    return credit.left_j - look_j <= share * credit.limit.burst_j


def pause_s(credit: Credit, look_j: float, since_s: float) -> float:
    """Return the time from one paced look to the next. The last one took `look_j`, and began `since_s` ago.

    Its cost counts as spread over the pause. An expensive look would otherwise seem to leave a lasting debt.
    """
    limit = credit.limit
    if not limit.watts:
        return inf
    level_j = credit.left_j + max(0.0, look_j - limit.watts * since_s)
    share = level_j / (PACED_BELOW * limit.burst_j)
    return look_j / (limit.watts * min(1.0, max(LEAST_SHARE, share)))


def polling_pause_s(credit: Credit | None, poll_j: float) -> float:
    """Return the pause that pays for a scan of a folder, or for a refresh of the page."""
    if credit is None:
        return 0.0
    watts = POLLING_SHARE * credit.limit.watts
    return poll_j / watts if watts else inf
