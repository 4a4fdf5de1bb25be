"""Fills in the templates of reports. A model's has its rungs, and the confusions and mistakes of an evaluation."""

import io
from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from jinja2 import Environment, FileSystemLoader
from PIL import Image

from bitfleet.common.number_formats import percent, span
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.errors import Error
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.model import Model, Rung, Training
from bitfleet.protocol.costs.cost_model import as_range
from bitfleet.protocol.model.architecture import InputShape
from bitfleet.protocol.text import printable
from bitfleet.report.plots import COLOURS, INK, inline, page


def fill_template(template: str, /, **values: object) -> str:
    """Render a template of this folder. Values are escaped unless they are marked as safe."""
    environment = Environment(loader=FileSystemLoader(Path(__file__).parent), autoescape=True)
    environment.globals.update(percent=percent, span=span)
    environment.filters["printable"] = printable
    return environment.get_template(template).render(values)


# --- The report on one model ---

SUSPECT_CONFIDENCE: Final = 0.9
"""A model that disagrees with a label this confidently is often right."""
MOST_THUMBNAILS: Final = 48
"""In each of the two galleries. One takes about 11 kB with its heat map."""
THUMBNAIL: Final = (3, 144, 144)
MATRIX_CLASSES: Final = 40
"""A larger confusion matrix cannot be read."""


def model_report(model: Model, evaluation: Evaluation | None, template: str = "model.html.j2", **more: object) -> str:
    """Return the report. Another `template` extends the usual one, and gets `more` values."""
    mistakes = evaluation.mistakes if evaluation else ()
    return fill_template(
        template,
        model=model,
        evaluation=evaluation,
        suspects=[each for each in mistakes if each.confidence >= SUSPECT_CONFIDENCE],
        mistakes=[each for each in mistakes if each.confidence < SUSPECT_CONFIDENCE],
        plots=_plots(model.rungs),
        loss_plot=_loss_plot,
        as_range=as_range,
        thumbnail=partial(_thumbnail, model),
        heat_map=partial(_heat_map, model),
        most_thumbnails=MOST_THUMBNAILS,
        matrix_classes=MATRIX_CLASSES,
        **more,
    )


def _thumbnail(model: Model, picture: str) -> str:
    """Return a data URL of the part that the network sees. Empty if the picture is in an archive, or is gone."""
    network = model._serving.slot.network  # noqa: SLF001
    try:
        pixels_CHW = read_picture(Path(picture), InputShape(THUMBNAIL, network.crop, network.levels))
    except DataError:
        return ""
    return _data_url(Image.fromarray(pixels_CHW.transpose(1, 2, 0)))


def _heat_map(model: Model, prediction: Prediction) -> str:
    """Return a data URL for the predicted class, or for the closest one. Empty if the model has no heat maps."""
    try:
        heat_map = model.heat_map(prediction.picture, prediction.answer if prediction.answer in model.classes else None)
    except Error:
        return ""
    return _data_url(heat_map.image.resize(THUMBNAIL[1:]))


def _data_url(image: Image.Image) -> str:
    jpeg = io.BytesIO()
    image.save(jpeg, "JPEG", quality=80)
    return f"data:image/jpeg;base64,{b64encode(jpeg.getvalue()).decode()}"


def _plots(rungs: Sequence[Rung]) -> dict[str, str]:
    """Return plots by title, if there are accuracies to compare."""
    rated = [rung for rung in rungs if _accuracy(rung) is not None]
    if len(rated) < 2:
        return {}
    source = " or ".join(sorted({rung.cost.energy_source for rung in rated}))
    best_case = ", best case" if source == "predicted" else ""
    time = f"ms, predicted{best_case}" if best_case else "ms"
    return {
        "Accuracy against latency": _plot(rated, time, lambda rung: rung.cost.latency_ms),
        "Accuracy against energy": _plot(rated, f"mJ, {source}{best_case}", lambda rung: rung.cost.energy_mj),
    }


def _loss_plot(training: Training) -> str:
    figure, axes = page("round", "training loss", (5.4, 2.6))
    axes.plot(range(1, len(training.losses) + 1), training.losses, "o-", color=COLOURS[0], clip_on=False)
    axes.locator_params(axis="x", integer=True)
    axes.set_ylim(bottom=0)
    return inline(figure)


def _accuracy(rung: Rung) -> float | None:
    if rung.accuracy is None:
        return None
    return rung.accuracy.on_similar if rung.accuracy.value is None else rung.accuracy.value


def _plot(rungs: Sequence[Rung], unit: str, cost_of: Callable[[Rung], float]) -> str:
    """Plot each rung with the range of its accuracy, if that is known."""
    has_ranges = all(rung.accuracy and rung.accuracy.range for rung in rungs)
    figure, axes = page(unit, "accuracy, %" if has_ranges else "accuracy at most, %")
    for rung, colour in zip(rungs, COLOURS, strict=False):
        axes.scatter(cost_of(rung), 100 * (_accuracy(rung) or 0), s=50, color=colour, label=str(rung), clip_on=False)
        if rung.accuracy and rung.accuracy.range:
            axes.vlines(cost_of(rung), *(100 * limit for limit in rung.accuracy.range), color=colour)
    axes.set_xlim(left=0)
    axes.set_ylim(top=min(100, axes.get_ylim()[1]))
    axes.legend(frameon=False, labelcolor=INK, fontsize="small", loc="center left", bbox_to_anchor=(1, 0.5))
    return inline(figure)
