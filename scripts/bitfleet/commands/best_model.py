"""What `bitfleet learn` says about its search for the best model, before and after."""

import os
import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from math import ceil
from pathlib import Path

import typer

from bitfleet.common.spelling import spell
from bitfleet.common.terminal import Table, say
from bitfleet.learning.rung_costs import PREDICTED
from bitfleet.learning.search import USUAL_MINUTES, networks_to_try
from bitfleet.learning.search_costs import SearchCosts, download_mb
from bitfleet.learning.search_rules import is_frozen
from bitfleet.model import Model
from bitfleet.protocol.costs.cost_model import as_range


def offer_search(model: Model, source: Path, pictures: int, options: Mapping[str, object]) -> bool:
    """Return whether a user at a terminal wants the search now. Otherwise print its command, with these options."""
    if is_frozen(model.network):
        return False
    names = networks_to_try(None, options["network"] or options["start"])
    minutes = min(USUAL_MINUTES, ceil(SearchCosts(model, pictures).remaining_s(names, names) / 60))
    cost = f"about {minutes:g} min"
    if megabytes := sum(map(download_mb, names)):
        cost += f", and a download of {megabytes} MB"
    with suppress(typer.Abort):
        if _has_user() and typer.confirm(f"Look for a more accurate model? It takes {cost}."):
            return True
    words = [str(source), "--best"]
    for name, value in options.items():
        if value is not None:
            words += [f"--{name.replace('_', '-')}", str(value)]
    say(f"{spell('learn')} {shlex.join(words)}", label=f"for a better model ({cost}; includes --train)")
    return False


def _has_user() -> bool:
    """A job in the background would be stopped by a question."""
    try:
        return sys.stdout.isatty() and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def table_of_tried(model: Model) -> Table:
    is_predicted = model.networks[0].cost.energy_source == PREDICTED
    table = Table("network", "rung", "validation", "ms, predicted" if is_predicted else "ms", "MB", "")
    for result in model.networks:
        table.add_row(
            result.title,
            result.name,
            "" if result.validation is None else f"{result.validation:.0%}",
            as_range(result.cost.latency_ms, result.cost.up_to),
            f"{result.size_bytes / 1e6:,.1f}",
            "chosen" * result.chosen,
        )
    return table


def serve_line(file: Path, pictures: Path, *, has_test_pictures: bool) -> str:
    """The fleet needs the pictures too, because a file cannot learn new labels without forgetting its own."""
    words = ["--start", str(file), "--data", str(pictures)]
    if has_test_pictures:
        words += ["--holdout", str(pictures)]
    return f"{spell('serve')} {shlex.join(words)}"
