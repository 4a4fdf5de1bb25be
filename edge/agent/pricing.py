"""Keeps the price of a picture up to date with the device's account, for the birth message."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import starmap
from math import inf
from typing import Final, NamedTuple

from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.inference.runtime import ModelSlot, Runtime
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.account import Account
from bitfleet.protocol.costs.picture_price import USUAL_SIDES, reading_mj_at
from bitfleet.protocol.wire.messages import Cost, FrameCost

LOOK_EVERY_S: Final = 30.0
RISE: Final = 0.03
FALL: Final = 0.07
"""Smaller changes of the price are not announced, so that the rung is not chosen again every minute. A rise that the
aggregator has not heard of may overdraw the budget."""


class Price(NamedTuple):
    """The network's `costs` by rung, and what a picture takes besides: at the present rung, and by side."""

    costs: tuple[Cost, ...]
    rest_mj: float
    frame_costs: tuple[FrameCost, ...] = ()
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
        self._readings = journal.record.readings
        self._announced_rungs = 0
        self._announced_mj = 0.0
        self._has_moved = False
        """Whether the account has yet to price the present rung."""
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
        has_new_readings = record.readings != self._readings
        if not is_new_rung and not has_new_readings and time.monotonic() < self._due_s:
            return False
        self._due_s = time.monotonic() + LOOK_EVERY_S
        self._readings = record.readings
        self._pictures.input_shape = slot.network.input_shape
        if is_new_rung:
            self._move_to(slot)
            return self._differs(self._price())
        is_confirmed = self._read_account(slot)
        return is_confirmed or has_new_readings or self._differs(self._price())

    def _move_to(self, slot: ModelSlot) -> None:
        record = self._journal.record
        totals = self._account.totals()
        booked = record.booked_price.at(slot.precision, _side_of(slot), self._timings(), record.readings, totals)
        self._has_moved = True
        self._journal.note(booked_price=booked)
        with suppress(OSError):  # later pictures need no write, since the account has them after a restart
            self._journal.change()

    def _read_account(self, slot: ModelSlot) -> bool:
        """Return whether the account has priced this rung for the first time."""
        before = self._journal.record.booked_price
        totals = self._account.totals()
        pictures_per_day = float(self._pictures.inferences_per_day)
        if totals.pictures != before.seen_pictures:
            pictures_per_day = max(pictures_per_day, self._account.today().pictures)
        booked = replace(before.after(totals, pictures_per_day), side=_side_of(slot))
        self._journal.note(booked_price=booked)
        is_first = self._has_moved and booked.mean_mj != before.mean_mj
        if is_first:
            self._has_moved = False
        return is_first

    def _differs(self, price: Price) -> bool:
        change_mj = self._total_mj(price) - self._announced_mj
        is_noise = -FALL * self._announced_mj <= change_mj <= RISE * self._announced_mj
        return not is_noise or len(price.costs) > self._announced_rungs  # `measure` may have added some

    def _price(self) -> Price:
        """A camera knows what its frames will take once it is paced, which its account cannot show yet."""
        costs = self._timings()
        record = self._journal.record
        booked = record.booked_price
        slot = self._runtime.current
        if self._pictures.camera is not None:
            return Price(costs, self._pictures.frame_mj)
        if slot is None or not (booked.mean_mj or record.readings):
            return Price(costs, 0.0)
        side = _side_of(slot)
        sides = sorted({side, *USUAL_SIDES})
        if booked.mean_mj:
            rests_mj = {each: booked.rest_mj_at(each, costs, record.readings) for each in sides}
            costs = booked.applied(costs)[0]
        else:
            rests_mj = {each: reading_mj_at(record.readings, each) for each in sides}
        frame_costs = tuple(starmap(FrameCost, rests_mj.items()))
        return Price(costs, rests_mj[side], frame_costs, is_booked=bool(booked.mean_mj))

    def _total_mj(self, price: Price) -> float:
        slot = self._runtime.current
        return price.rest_mj + sum(cost.energy_mj for cost in price.costs if slot and cost.precision == slot.precision)


def _side_of(slot: ModelSlot) -> int:
    return slot.network.input_shape[-1]
