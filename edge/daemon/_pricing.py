"""Keeps the price of a picture up to date with the device's account, for the birth message."""

import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from edge.daemon.pictures import OwnPictures
from edge.inference.runtime import Runtime
from edge.machine.account import Account
from edge.storage.journal import Journal
from protocol.wire.messages import Cost

LOOK_EVERY_S: Final = 60.0
RISE: Final = 0.03
FALL: Final = 0.07
"""Smaller changes of the price are not announced, so that the rung is not chosen again every minute. A rise that the
aggregator has not heard of may overdraw the budget."""


class Price(NamedTuple):
    """The network's `costs` by rung, what a picture takes besides, and whether that is from the account."""

    costs: tuple[Cost, ...]
    rest_mj: float
    is_booked: bool = False


class Pricing:
    """Runs in the agent's thread. `timings` returns the network's costs by rung."""

    def __init__(
        self,
        journal: Journal,
        account: Account,
        runtime: Runtime,
        pictures: OwnPictures,
        timings: Callable[[], tuple[Cost, ...]],
    ) -> None:
        self._journal = journal
        self._account = account
        self._runtime = runtime
        self._pictures = pictures
        self._timings = timings
        self._due_s = -inf
        self._reading_mj = 0.0
        self._announced_mj = 0.0
        self._announced_rungs = 0
        self.advance()

    def announce(self) -> Price:
        """Return the price for a birth message."""
        price = self._price()
        self._announced_mj = self._total_mj(price)
        self._announced_rungs = len(price.costs)
        return price

    def advance(self) -> bool:
        """Read the account if that is due. Returns whether the birth message has changed."""
        record = self._journal.record
        slot = self._runtime.current
        if slot is None or all(cost.precision != slot.precision for cost in record.costs):
            return False
        is_new_rung = slot.precision != record.booked_price.rung
        if is_new_rung:
            booked = record.booked_price.at(slot.precision, self._timings(), self._account.totals())
        elif time.monotonic() >= self._due_s or record.reading_mj != self._reading_mj:
            booked = record.booked_price.after(self._account.totals())
        else:
            return False
        self._due_s = time.monotonic() + LOOK_EVERY_S
        self._pictures.input_shape = slot.network.input_shape
        self._reading_mj = record.reading_mj
        self._journal.note(booked_price=booked)
        price = self._price()
        change_mj = self._total_mj(price) - self._announced_mj
        if is_new_rung:
            with suppress(OSError):  # later pictures need no write, since the account has them after a restart
                self._journal.change()
        is_noise = -FALL * self._announced_mj <= change_mj <= RISE * self._announced_mj
        return not is_noise or len(price.costs) > self._announced_rungs  # `measure` may have added some

    def _price(self) -> Price:
        """A camera knows what its frames will take once it is paced, which its account cannot show yet."""
        costs = self._timings()
        booked = self._journal.record.booked_price
        if self._pictures.camera is not None:
            return Price(costs, self._pictures.frame_mj)
        if booked.mean_mj:
            return Price(*booked.applied(costs), is_booked=True)
        return Price(costs, self._journal.record.reading_mj)

    def _total_mj(self, price: Price) -> float:
        slot = self._runtime.current
        return price.rest_mj + sum(cost.energy_mj for cost in price.costs if slot and cost.precision == slot.precision)
