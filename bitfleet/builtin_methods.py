"""The aggregator's merge rules and rate policies behind the public interfaces, for users to wrap."""

from typing import Any

import numpy as np
import numpy.typing as npt

from bitfleet.aggregator.merge import rules
from bitfleet.aggregator.merge.robust import squares_of
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.planner.bits.policy import PolicyInput, Prices
from bitfleet.aggregator.planner.bits.rates import AdaQuantFl, DAdaQuant, FedDq, policy
from bitfleet.errors import Error, as_error
from bitfleet.methods import BitPolicy, MergeRule, RoundInfo


class BuiltinRule(MergeRule):
    """Does in memory what `aggregator.merge` does in slices and integers."""

    def __init__(self, setting: str) -> None:
        try:
            self._merging = Merging.parse(setting)
        except ValueError as error:
            raise Error(f"merge rule {setting!r}: {error}") from error
        if self._merging.is_plugin:
            raise Error(f"merge rule {setting}: expected a built-in one")
        self.setting = str(self._merging)

    def merge(self, updates: npt.NDArray[np.float32], pictures: npt.NDArray[np.int64]) -> npt.NDArray[Any]:
        merging = self._merging
        updates_KN = np.array(updates, dtype=np.float64)
        updates_KN *= rules.factors(np.linalg.norm(updates_KN, axis=1), merging.clip)[:, None]
        if coordinates := merging.coordinates:
            return coordinates.settle(np.ascontiguousarray(updates_KN.T))
        if selection := merging.selection:
            chosen = selection.chosen(selection.scores(squares_of(updates_KN @ updates_KN.T)))
            return np.asarray(updates_KN[chosen].mean(axis=0))
        weights = list(pictures) if merging.is_plain else rules.weights(list(pictures))
        return np.asarray(np.average(updates_KN, axis=0, weights=weights))


class BuiltinPolicy(BitPolicy):
    """A policy without a budget. The others also choose the downlink, which `BitPolicy` does not."""

    def __init__(self, setting: str) -> None:
        with as_error():
            self._policy = policy(setting, recipe="", downlink="")
        if not isinstance(self._policy, FedDq | AdaQuantFl | DAdaQuant):
            raise Error(f"bit policy {setting}: expected feddq, adaquantfl or dadaquant, which choose only for updates")
        self.setting = setting

    def bits(self, info: RoundInfo) -> tuple[str, ...]:
        seen = PolicyInput(
            number=info.number,
            rounds=info.rounds,
            shares=info.shares.tolist(),
            loss=info.losses.tolist(),
            spent_j=info.spent_j,
            # Only policies with a budget read the rest.
            weights=(),
            updates=(),
            last_j=(0.0, 0.0),
            last=None,
            fleet=len(info.shares),
            prices=Prices(0.0, 0.0, 0.0, 0.0),
            side_bytes=(0, 0),
        )
        return self._policy.rates(seen).up
