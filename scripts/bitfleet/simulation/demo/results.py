"""The results of the pretrained demo, as a table for the terminal and as a report."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from rich import box
from rich.table import Table

from bitfleet.common.number_formats import plural
from bitfleet.evaluation import Evaluation
from bitfleet.model import Model
from bitfleet.report.model import render
from bitfleet.report.plots import COLOURS, MUTED
from bitfleet.simulation.demo.dealing import Dealt
from bitfleet.simulation.demo.ladder_fleet import INFERENCES_PER_DAY

STAGES: Final = {"alone": MUTED, "with the fleet": COLOURS[0], "fine-tuned": COLOURS[1]}
HEADERS: Final = (
    *("device", "runs", "alone", "with the\nfleet", "fine-\ntuned"),
    *("budget\nJ/day", "uses\nJ/day", "sent\nMB", "received\nMB"),
)


@dataclass(frozen=True)
class Row:
    """One device. The fields are keys of `--json`; "before" and "after" refer to fine-tuning."""

    name: str
    pictures: int
    classes: int
    precision: str
    pixels: int
    version: int
    reason: str
    percent_alone: float
    percent_before: float
    percent_after: float
    is_trained: bool
    budget_j_per_day: float | None
    needs_j_per_day: float
    energy_source: str
    sent_bytes: int
    received_bytes: int
    update_bytes: int
    update_fp32_bytes: int

    @property
    def percents(self) -> dict[str, float]:
        """The accuracy at each of the `STAGES` that the device's model has reached."""
        reached = [self.percent_alone, self.percent_before]
        if self.is_trained:
            reached.append(self.percent_after)
        return dict(zip(STAGES, reached, strict=False))

    @property
    def cells(self) -> tuple[str, ...]:
        return (
            self.name,
            f"{self.precision.partition('@')[0]}@{self.pixels}",
            *(f"{self.percents[stage]:.0f} %" if stage in self.percents else "-" for stage in STAGES),
            "mains" if self.budget_j_per_day is None else f"{self.budget_j_per_day:,.0f}",
            f"{self.needs_j_per_day:,.0f}",
            f"{self.sent_bytes / 1e6:.0f}",
            f"{self.received_bytes / 1e6:.0f}",
        )


def table(rows: Sequence[Row]) -> Table:
    made = Table(title="Results by device", title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    for at, header in enumerate(HEADERS):
        made.add_column(header, justify="left" if at < 2 else "right", no_wrap=True)
    for row in rows:
        made.add_row(*row.cells)
    return made


def notes(rows: Sequence[Row], tested: Evaluation) -> Iterator[str]:
    sources = " or ".join(sorted({row.energy_source for row in rows}))
    yield "Each device runs a rung: the model at one precision and input size. W4A4@64 is 4 bits, at 64 pixels."
    yield f"Accuracy is on {plural(tested.pictures, 'test picture')}. Alone is without fine-tuning."
    yield f"Energy is {sources}, for {INFERENCES_PER_DAY:,} inferences a day. Spare energy pays for fine-tuning."
    if update_bytes := sum(row.update_bytes for row in rows):
        ratio = sum(row.update_fp32_bytes for row in rows) / update_bytes
        yield f"Updates are 1/{ratio:.0f} of their size at fp32. Each device also downloads every rung."
    for row in rows:
        if len(rows) > 1 and row.percent_after <= row.percent_alone:
            yield f"The fleet does not help {row.name} on these pictures."
        if row.budget_j_per_day is not None and row.needs_j_per_day > row.budget_j_per_day:
            yield f"{row.name} is over its budget: {row.reason}."


def report(rows: Sequence[Row], remarks: Sequence[str], pictures: Dealt, model: Model, tested: Evaluation) -> str:
    """Return the HTML report. It ends with the mistakes of `model`, which the first device runs."""
    return render(
        model,
        tested,
        "photo_demo.html.j2",
        rows=rows,
        headers=HEADERS,
        stages=STAGES,
        notes=remarks,
        dealing=pictures.sentences(),
    )
