"""The reference lists every kind of problem and every metric."""

import re
from contextlib import closing
from pathlib import Path

from support.commands.documents import ROOT, rows, section
from support.fleets.fleet import Fleet

from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.server.metrics import Metrics

PREFIX = "bitfleet_"


def first_column(markdown: str) -> set[str]:
    """Return the names with which the rows of all tables begin."""
    named = [cells[0] for cells in rows(markdown) if cells[0].startswith("`")]
    return {name for cell in named for name in re.findall(r"`([a-z_-]+)`", cell)}


def test_every_kind_of_problem_is_listed() -> None:
    listed = first_column((ROOT / "docs/guides/troubleshoot.md").read_text())
    assert listed - {"kind"} == set(Kind)


def test_every_metric_is_listed(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    with closing(fleet.shared.store):
        metrics = Metrics(fleet.shared, connected=lambda: True, waiting=lambda: 0, lag_s=lambda: 0.0)
        ours = [each for each in metrics.registry.collect() if each.name.startswith(PREFIX)]
    served = {f"{each.name}_total" if each.type == "counter" else each.name for each in ours}
    listed = first_column(section("docs/guides/monitor.md", "Metrics"))
    assert {PREFIX + name for name in listed} == {name for name in served if not name.endswith("_created")}
