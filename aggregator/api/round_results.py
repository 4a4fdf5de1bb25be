"""What each round has achieved and cost, as one flat row. Real and simulated fleets have the same rows."""

from collections.abc import Iterable
from dataclasses import astuple, dataclass, fields
from typing import Final

from bitfleet.common.text import csv_text


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """One round, with the totals of its devices. A figure that was not measured is None.

    Attributes:
        system: the system of a simulation, or the job of a real fleet.
        kind: train or tune if weights were trained; otherwise solve, score, calibrate and so on.
        rung: what the round worked on, and what `accuracy` applies to.
        devices: the number of accepted updates.
        loss: mean cross-entropy on the training pictures.
        accuracy: that of the version that the round released, from 0 to 1.
        accuracy_basis: "test-pictures", or how the devices have validated it.
        bits_up: per trained parameter and device, in rounds that train. `bits_down` likewise.
        modelled_radio_mj: for sending and receiving.
        compute_mj: what real devices report for their work. `compute_source` is "measured" or "modelled".
    """

    system: str
    seed: int
    round: int
    kind: str
    rung: str
    devices: int
    loss: float | None = None
    accuracy: float | None = None
    accuracy_basis: str = ""
    bits_up: float | None = None
    bits_down: float | None = None
    up_bytes: int
    down_bytes: int | None = None
    modelled_radio_mj: float | None = None
    compute_mj: float | None = None
    compute_source: str = ""


COLUMNS: Final = tuple(field.name for field in fields(RoundResult))


def bits_per_value(payload_bytes: int | None, values: int) -> float | None:
    return 8 * payload_bytes / values if values and payload_bytes is not None else None


def rounds_as_csv(rounds: Iterable[RoundResult]) -> str:
    """Write a line for each round. A name that looks like a formula is prefixed with `'`."""
    return csv_text([COLUMNS, *map(astuple, rounds)])
