"""The benchmark pages, and the tables of other pages, from the records in docs/results.

The text of the pages is in the Jinja templates of `benchmark_pages`.
"""

import json
import re
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from decimal import ROUND_HALF_UP, Decimal
from pathlib import Path
from typing import Any, Final, Self

from bench.sets import ALL_SOURCES
from evidence import Figure, read
from jinja2 import Environment, FileSystemLoader, StrictUndefined

from bitfleet.edge.measure.board_check.synthetic import NETWORK, RUNGS
from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES, board_of
from bitfleet.protocol.costs.cost_model import Span, predicted_range_ms
from bitfleet.protocol.model.rungs import parse_rung, precision_of, with_pixels
from bitfleet.provisioning.source import ROOT
from docs import ladder_chart
from docs.markdown import MANUAL, filled

TEMPLATES: Final = Path(__file__).with_name("benchmark_pages")
RECORDS: Final = MANUAL / "results" / "bench"
PARTS: Final = {
    ROOT / "README.md": ("headline",),
    MANUAL / "development" / "kernels.md": ("inference-speed", "mobilenet-speed", "around-the-network"),
}
"""The templates that fill a part of another page."""
INCIDENTAL: Final = ("--json", "--keep", "--plot", "--workers")
"""Options that do not change what is measured, and that the pages leave out."""
NOT_PROSE: Final = ("#", "|", "- ", "```", "![", "<!--")
SEVEN: Final = frozenset({"goods", "fruit", "trail", "waste", "bees", "meters", "parking"})
FOURTEEN: Final = SEVEN | {"tiles", "solar", "catflap", "pcb", "screws", "dice", "cards"}
GROUP_NAMES: Final = {SEVEN: "SEVEN", FOURTEEN: "FOURTEEN"}
"""The pages' placeholders for lists of picture sets."""


@dataclass(frozen=True)
class Record:
    """One run of a benchmark. In a template, `record["name"]` is a figure, and `record("name", 1)` its text."""

    name: str
    when: datetime
    processor: str
    command: str
    figures: Mapping[str, Figure]

    def __getitem__(self, figure: str) -> Figure:
        return self.figures[figure]

    def __contains__(self, figure: str) -> bool:
        return figure in self.figures

    def __call__(self, figure: str, digits: int = 0) -> str:
        return number(self[figure].value, digits)

    def noted(self, figure: str, pattern: str) -> float:
        """Return the number in a figure's note that stands where `pattern` has `#`."""
        found = re.search(pattern.replace("#", r"(-?[\d.]+(?:e\+\d+)?)"), self[figure].note)
        if found is None:
            raise LookupError(f"{self.name}: the note of {figure} lacks {pattern!r}")
        return float(found[1])

    def largest(self, ending: str) -> float:
        """Return the largest of the figures whose names have this ending."""
        return max(figure.value for name, figure in self.figures.items() if name.endswith(ending))

    def of_set(self, figure: str, name: str) -> float:
        """Return one picture set's part of a mean."""
        return self.noted(figure, f"[;,] {name} #")

    def without(self, option: str) -> Self:
        """Leave an option out of the command, if none of the page's figures depends on it."""
        return replace(self, command=_without(self.command, option))


def generated(records: Path = RECORDS) -> Iterator[tuple[Path, str]]:
    """Yield each file that shows figures, with the text that it should have."""
    jinja = _environment(records)
    for template in sorted(TEMPLATES.glob("benchmarks*.md.j2")):
        yield MANUAL / "reference" / template.stem, _wrapped(jinja.get_template(template.name).render())
    yield MANUAL / "results" / "published.md", _wrapped(jinja.get_template("published.md.j2").render())
    yield MANUAL / "results" / "ladder.svg", ladder_chart.svg(default_ladder(records), "a 640×480 frame")
    for file, names in PARTS.items():
        parts = {name: jinja.get_template(f"{name}.md.j2").render().strip() for name in names}
        yield file, filled(file.read_text(encoding="utf-8"), parts)


def default_ladder(records: Path = RECORDS) -> list[ladder_chart.Rung]:
    """Gather each default rung's figures. Its energy is modelled from the time of a whole call on a 480p frame."""
    models = _record(records / "models.json")
    times = _record(records / "pictures-time.json")
    ladder = []
    for rung in RUNGS:
        fleets = _record(records / f"rung-{rung}.json")
        ladder.append(
            ladder_chart.Rung(
                name=with_pixels(rung, networks.parse(NETWORK)),
                accuracy=fleets[f"{rung}.after"].value,
                untuned_accuracy=fleets[f"{rung}.before"].value,
                energy_mj=times[f"{rung}.small_frame.bitfleet"].value * board_of(times.processor).core_w,
                file_mb=_file_mb(models, rung),
            )
        )
    return ladder


def number(value: float, digits: int = 0) -> str:
    """Round as a reader of the record would: 77.55 becomes 77.6, although the nearest float is below it."""
    rounded = Decimal(str(round(value, 9))).quantize(Decimal(10) ** -digits, ROUND_HALF_UP)
    return f"{rounded + 0:,f}".replace("-", "−")


def shortened(command: str) -> str:
    """Drop the incidental options, and write a list of picture sets by its name, or as `SETS/{bees,dice}`."""
    command = _without(command, *INCIDENTAL)
    command = re.sub(rf"FOLDER/(?=({'|'.join(ALL_SOURCES)})\b)", "SETS/", command)
    return re.sub(r"SETS/\S+( SETS/\S+)+", _as_one_word, command)


def _wrapped(page: str) -> str:
    """Break the lines of each paragraph again, now that its figures are filled in."""
    wrapper = textwrap.TextWrapper(120, break_long_words=False, break_on_hyphens=False)
    blocks = page.strip().split("\n\n")
    return "\n\n".join(block if block.startswith(NOT_PROSE) else wrapper.fill(block) for block in blocks) + "\n"


def _without(command: str, *options: str) -> str:
    return re.sub(rf" ({'|'.join(options)})( (?!--)\S+)+", "", command)


def _as_one_word(folders: re.Match[str]) -> str:
    names = [folder.removeprefix("SETS/") for folder in folders[0].split()]
    return GROUP_NAMES.get(frozenset(names), "SETS/{" + ",".join(names) + "}")


def _environment(records: Path) -> Environment:
    jinja = Environment(  # noqa: S701 (Markdown)
        loader=FileSystemLoader(TEMPLATES), undefined=StrictUndefined, trim_blocks=True, keep_trailing_newline=True
    )
    jinja.filters["number"] = number
    jinja.globals["record"] = lambda name: _record(records / f"{name}.json")
    jinja.globals["comparison"] = lambda name: _comparison(records / f"{name}.json")
    jinja.globals["predicted"] = _predicted
    jinja.globals["file_mb"] = _file_mb
    jinja.globals["RUNGS"] = RUNGS
    return jinja


def _file_mb(models: Record, rung: str) -> float:
    """A file's size hardly depends on its pixels, so that at 96 stands for the smaller rungs."""
    measured = rung if f"{rung}.file" in models else f"{precision_of(parse_rung(rung))}@96"
    return models[f"{measured}.file"].value


def _predicted(rung: str, board: str, unit: str) -> str:
    """Format what a rung of the default network is predicted to take on a board, in `ms` or `mJ`."""
    name, kernels = SHORT_NAMES[board]
    span = predicted_range_ms(BOARDS[name], networks.parse(NETWORK), parse_rung(rung), kernels)
    factor = {"ms": 1.0, "mJ": BOARDS[name].core_w}[unit]
    return f"{Span(factor * span.low, factor * span.high)} {unit}"


def _record(file: Path) -> Record:
    document = json.loads(file.read_text(encoding="utf-8"))
    return Record(
        name=file.stem,
        when=datetime.fromisoformat(document["when"]),
        processor=document["machine"]["cpu"],
        command=shortened(document["command"]),
        figures={figure.name: figure for figure in read(file)},
    )


def _comparison(file: Path) -> dict[str, Any]:
    """Read the rows that `bitfleet compare` wrote, by precision."""
    return {row["precision"]: row for row in json.loads(file.read_text(encoding="utf-8"))["rows"]}
