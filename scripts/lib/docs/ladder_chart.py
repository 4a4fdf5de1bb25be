"""The chart of the default rungs: their accuracy, their energy, and the limits for which each is the best."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape
from math import ceil, floor, log
from typing import Final

WIDTH: Final = 940
HEIGHT: Final = 420
LEFT: Final = 64
RIGHT: Final = 560
TOP: Final = 24
BOTTOM: Final = 364
LEGEND_LEFT: Final = 590
LEGEND_ROW: Final = 44
TICKS_MJ: Final = (2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 150, 200, 300)
TICK_POINTS: Final = 2
MARGIN: Final = 1.8
"""The factor of energy that leaves room for a label left of the cheapest rung."""
NO_LIMIT: Final = "nothing, on these sets"
FONT: Final = 'font-family="system-ui, sans-serif" font-size="14"'
BLUE: Final = "#2f6db3"
ORANGE: Final = "#b9690e"
GREY: Final = "#66727f"


@dataclass(frozen=True)
class Rung:
    """A rung's figures. Accuracies are in percent, and the energy is that of a whole picture."""

    name: str
    accuracy: float
    untuned_accuracy: float
    energy_mj: float
    file_mb: float


def best_for(rung: Rung, ladder: Sequence[Rung]) -> str:
    """Describe the limits under which no other rung that fits is more accurate."""
    rivals = [other for other in ladder if other.accuracy > rung.accuracy]
    if limit := _energy_range(rung, rivals):
        return limit
    least_mb = min(other.file_mb for other in rivals if other.energy_mj <= rung.energy_mj)
    small_rivals = [other for other in rivals if other.file_mb < least_mb]
    if round(rung.file_mb) < round(least_mb) and (limit := _energy_range(rung, small_rivals)):
        return f"a file below {least_mb:.1f} MB, and {limit}"
    untuned_rivals = [other for other in ladder if other.untuned_accuracy > rung.untuned_accuracy]
    if limit := _energy_range(rung, untuned_rivals):
        return f"no fine-tuning, and {limit}"
    return NO_LIMIT


def _energy_range(rung: Rung, rivals: Sequence[Rung]) -> str:
    """Describe the budgets that pay for a rung but for none of its rivals. Empty if there are none."""
    if not rivals:
        return f"{rung.energy_mj:.1f} mJ or more"
    until_mj = min(other.energy_mj for other in rivals)
    return f"{rung.energy_mj:.1f} to {until_mj:.1f} mJ" if rung.energy_mj < until_mj else ""


def svg(ladder: Sequence[Rung], picture: str) -> str:
    axes = _Axes.around(ladder)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" {FONT} role="img">',
        "<title>Fine-tuned accuracy against the energy of a whole picture. Written by scripts/docs.</title>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="8" fill="#fff"/>',
        *axes.draw(f"modelled energy from {picture} to its answer, mJ"),
        *_points(ladder, axes),
        *_legend(ladder),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


@dataclass(frozen=True)
class _Axes:
    """Energy runs to the right on a logarithmic scale, and accuracy upwards."""

    least_mj: float
    most_mj: float
    least_percent: int
    most_percent: int

    @classmethod
    def around(cls, ladder: Sequence[Rung]) -> "_Axes":
        energies_mj = [rung.energy_mj for rung in ladder]
        percents = [rung.accuracy for rung in ladder]
        least_percent = TICK_POINTS * floor((min(percents) - 1) / TICK_POINTS)
        most_percent = TICK_POINTS * ceil((max(percents) + 1) / TICK_POINTS)
        return cls(min(energies_mj) / MARGIN, max(energies_mj) * MARGIN**0.25, least_percent, most_percent)

    def x(self, energy_mj: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * log(energy_mj / self.least_mj) / log(self.most_mj / self.least_mj))

    def y(self, percent: float) -> int:
        share = (percent - self.least_percent) / (self.most_percent - self.least_percent)
        return round(BOTTOM - (BOTTOM - TOP) * share)

    def draw(self, energy_title: str) -> Iterator[str]:
        for percent in range(self.least_percent, self.most_percent + 1, TICK_POINTS):
            yield f'<path d="M{LEFT} {self.y(percent)}H{RIGHT}" stroke="#e6eaee"/>'
            yield _text(LEFT - 8, self.y(percent) + 5, str(percent), GREY, "end")
        for energy_mj in (tick for tick in TICKS_MJ if self.least_mj <= tick <= self.most_mj):
            yield f'<path d="M{self.x(energy_mj)} {TOP}V{BOTTOM}" stroke="#e6eaee"/>'
            yield _text(self.x(energy_mj), BOTTOM + 20, str(energy_mj), GREY, "middle")
        yield _text((LEFT + RIGHT) // 2, BOTTOM + 44, energy_title, GREY, "middle")
        title = _text(-(TOP + BOTTOM) // 2, 24, "fine-tuned accuracy, %", GREY, "middle")
        yield f'<g transform="rotate(-90)">{title}</g>'


def _points(ladder: Sequence[Rung], axes: _Axes) -> Iterator[str]:
    """The steps show the best accuracy within each budget. A rung on them has its label above, and others beside."""
    on_steps = [rung for rung in ladder if _is_on_steps(rung, ladder)]
    first, *others = sorted(on_steps, key=lambda rung: rung.energy_mj)
    steps = "".join(f"H{axes.x(rung.energy_mj)}V{axes.y(rung.accuracy)}" for rung in others)
    start = f"M{axes.x(first.energy_mj)} {axes.y(first.accuracy)}"
    yield f'<path d="{start}{steps}H{RIGHT}" fill="none" stroke="{BLUE}" stroke-opacity="0.45" stroke-width="2"/>'
    for rung in ladder:
        x = axes.x(rung.energy_mj)
        y = axes.y(rung.accuracy)
        colour = _colour(rung, ladder)
        yield f'<circle cx="{x}" cy="{y}" r="5" fill="{colour}"/>'
        if rung in on_steps:
            yield _text(x - 6, y - 8, rung.name, colour, "end")
        else:
            yield _text(x, y + 21, rung.name, colour, "middle")


def _legend(ladder: Sequence[Rung]) -> Iterator[str]:
    for row, rung in enumerate(ladder):
        y = TOP + 12 + row * LEGEND_ROW
        yield f'<g font-weight="600">{_text(LEGEND_LEFT, y, rung.name, _colour(rung, ladder))}</g>'
        yield _text(LEGEND_LEFT, y + 18, f"best for {best_for(rung, ladder)}", GREY)


def _is_on_steps(rung: Rung, ladder: Sequence[Rung]) -> bool:
    return not any(other.accuracy > rung.accuracy and other.energy_mj <= rung.energy_mj for other in ladder)


def _colour(rung: Rung, ladder: Sequence[Rung]) -> str:
    return BLUE if _is_on_steps(rung, ladder) else ORANGE


def _text(x: int, y: int, text: str, colour: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" fill="{colour}" text-anchor="{anchor}">{escape(text)}</text>'
