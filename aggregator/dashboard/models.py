"""The Models page: rungs or versions, their files and accuracy, the devices that run them, and rollback."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import LISTED, model_view, model_views, weight_bits
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.models import ClassAccuracyView, EvaluationView, ExportView, ModelView
from bitfleet.aggregator.dashboard import dialogs, export_dialog, ladder, timeline, trainings, words
from bitfleet.aggregator.dashboard.devices import runs
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import (
    Column,
    badge,
    box,
    card,
    choice,
    disclosure,
    download,
    empty,
    heading,
    link,
    say,
    show_more,
    table,
    when,
)
from bitfleet.aggregator.models import deployed, versions
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Model
from bitfleet.common.number_formats import plural
from bitfleet.common.terminal import CLASSES_SHOWN
from bitfleet.protocol.classifier.class_names import quoted

STEP: Final = 10
CHARTED: Final = 200
"""The number of versions in the chart; more points would not be distinguishable."""
NO_RUNGS: Final = "The first model is made as soon as devices have pictures of two classes."
NO_FILES: Final = "After each successful round, the model is exported at every precision that devices run."


class View:
    """What the page shows. `current` holds the versions that devices are offered, and `gone` the pruned files."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        job = context.api.context
        asked = context.query.get("version", "")
        newest = versions.exported(session) or 0
        self.ladder = ladder_view(session, job.job, context=job)
        self.current = {row.version for row in released(session).values()} if self.ladder.rungs else {newest}
        self.rows = model_views(session, job, Window(context.shown(STEP)), exported=True).rows
        self.whole = session.scalar(select(func.count()).select_from(Model).where(Model.of_job(session), *LISTED)) or 0
        running = deployed.in_fleet(session, job)
        self.rungs = ladder.rows_of(session, job, self.ladder, running) if self.ladder.rungs else []
        if asked.isdecimal() and len(asked) < 10:
            version = int(asked)
        elif self.rungs:
            version = _most_used(self.rungs) or versions.current(session).version
        else:
            version = self.rows[0].version if self.rows else 0
        chosen = model_view(session, job, version)
        self.chosen = chosen if chosen and chosen.exports else None
        self.running = {(each.version, each.precision): each.devices for each in running}
        self.accuracies = {} if self.rungs else _accuracies(session, newest)
        models = [*self.rows, *([chosen] if chosen else [])]
        files = {model.digest for model in models} | {export.digest for model in models for export in model.exports}
        self.gone = {digest for digest in files if digest not in job.fleet.blobs}
        for model in (model for model in models if model.is_withheld):
            self.gone |= {model.digest, *(export.digest for export in model.exports)}
        self.changes = timeline.View(session, context)
        self.trainings = recent(session, job)


def _most_used(rungs: Sequence[ladder.Row]) -> int:
    """Return the version of the rung with the most devices, or of the higher one in a tie. 0 if none has a file."""
    by_devices = sorted(rungs, key=lambda row: -row.devices)
    return next((row.file.version for row in by_devices if row.file), 0)


def _accuracies(session: JobSession, newest: int) -> Mapping[str, list[tuple[float, float]]]:
    """Return the time and accuracy of each version, by precision."""
    rows = select(Export.precision, Model.made_at, Export.accuracy).join(Model, Model.version == Export.version)
    rated = rows.where(Export.accuracy.is_not(None), Export.version > newest - CHARTED).order_by(Export.version)
    found = dict[str, list[tuple[float, float]]]()
    for precision, made_at, accuracy in session.execute(rated):
        found.setdefault(precision, []).append((made_at, accuracy or 0.0))
    return {name: found[name] for name in sorted(found, key=weight_bits, reverse=True)}


def show(context: PageContext, view: View) -> None:
    with heading("Models"):
        export_dialog.show_button(context)
        if any(rung.trained for rung in view.ladder.rungs):
            offer(context, "reset_model", "Reset fine-tuning", dialogs.reset_model(), "danger")
    if not (view.chosen or view.rows):
        empty("No model files yet", NO_RUNGS if view.rungs else NO_FILES)
        return
    with box("stack"):
        if view.rungs:
            _ladder(context, view)
            trainings.show(view.trainings, context.query, view.ladder.named)
        if view.chosen is None:
            empty("This version has no files", "Choose one of the versions below.")
        elif view.rungs:
            _of_rung(context, view, view.chosen)
        else:
            _files(context, view, view.chosen)
            if view.chosen.evaluation:
                with card("Accuracy by class", classes="flush"):
                    _classes(view.chosen.evaluation)
        with disclosure("Earlier versions and changes") if view.rungs else box(), box("stack"):
            timeline.show(
                context, view.changes, {words.bits_of(name): points for name, points in view.accuracies.items()}
            )
            _versions(context, view)


def _ladder(context: PageContext, view: View) -> None:
    ladder.show(view.rungs, context.query, view.chosen.version if view.chosen else 0, view.ladder)
    if sum(bool(rung.energy_mj and rung.accuracy is not None) for rung in view.ladder.rungs) > 1:
        with card("Accuracy against energy per picture", classes="flush"):
            ladder.chart(view.ladder)


def _of_rung(context: PageContext, view: View, model: ModelView) -> None:
    """Show the details of a version. Only an earlier one has its files here, since the ladder has the newest."""
    with card(f"{_rung_of(view, model)}, version {model.version}", classes="flush") as element:
        element.key = "files"
        with box("row inset"):
            with box("soft", "span"):
                say("Created " if model.version in view.current else "An earlier version, created ")
                when(model.made_at)
            in_ladder = {row.file.digest for row in view.rungs if row.file}
            for file in model.exports:
                if file.digest not in view.gone | in_ladder:
                    with box("named", "span"):
                        download(model.version, file.precision, file.digest)
                        say(f"{file.name}, {words.size(file.model_bytes)}", "soft small")
            _offer_restore(context, view, model)
        if model.coverage:
            say(_made_from(model), "inset", "p")
        if model.evaluation:
            with disclosure("Accuracy by class", "in-flush"):
                _classes(model.evaluation)


def _rung_of(view: View, model: ModelView) -> str:
    return model.rung or view.ladder.rungs[0].name


def _files(context: PageContext, view: View, model: ModelView) -> None:
    def devices(file: ExportView) -> object:
        count = view.running.get((model.version, file.precision), 0)
        return link(plural(count, "device"), f"/devices?precision={file.precision}") if count else "none"

    def link_to(file: ExportView) -> None:
        if file.digest in view.gone:
            say("no longer kept")
        else:
            download(model.version, file.precision, file.digest)

    columns: list[Column[ExportView]] = [
        Column("Weights", lambda file: runs(file.precision)),
        Column("Accuracy", lambda file: words.percent(file.accuracy), number=True),
        Column("Size", lambda file: words.size(file.model_bytes), number=True),
        Column("Devices that run it", devices, number=True),
        Column("File", link_to, number=True),
    ]
    with card(f"Version {model.version}", classes="flush") as element:
        element.key = "files"
        with box("row inset"):
            if model.version in view.current:
                badge("accepted", "current version")
            with box("soft", "span"):
                say("created ")
                when(model.made_at)
            _offer_restore(context, view, model)
        if model.coverage:
            say(_made_from(model), "inset soft small", "p")
        files = sorted(model.exports, key=lambda export: weight_bits(export.precision), reverse=True)
        table(files, columns)


def _made_from(model: ModelView) -> str:
    pictures = plural(sum(model.coverage.values()), "picture")
    layers = f"{plural(len(model.trained_in), 'round')} of fine-tuning" if model.trained_in else "pretrained layers"
    made = f"Made from {pictures} in {len(model.coverage):,} classes, with {layers}."
    if not model.missing:
        return made
    return f"{made} It lacks {plural(sum(model.missing.values()), 'picture')} of {some_of(sorted(model.missing))}."


def _offer_restore(context: PageContext, view: View, model: ModelView) -> None:
    if model.version not in view.current and model.digest not in view.gone:
        offer(context, "restore", "Roll back", dialogs.restore(model.version))


def _versions(context: PageContext, view: View) -> None:
    counts = Counter[int]()
    for (version, _), count in view.running.items():
        counts[version] += count

    def name(model: ModelView) -> None:
        with box("named", "span"):
            choice(f"Version {model.version}", {**context.query, "version": str(model.version)})
            if view.rungs:
                say(_rung_of(view, model) + (", fine-tuned" if model.trained_in else ""), "soft small")
            elif model.version in view.current:
                badge("accepted", "current")

    columns: list[Column[ModelView]] = [
        Column("Version", name),
        Column("Created", lambda model: when(model.made_at, "at"), number=True),
        Column("Accuracy", _accuracy, number=True),
        Column("Devices that run it", lambda model: str(counts[model.version] or words.NOTHING), number=True),
        Column("", lambda model: _offer_restore(context, view, model), number=True),
    ]
    with card("Released versions", classes="flush"):
        chosen = next((place for place, model in enumerate(view.rows) if model == view.chosen), None)
        table(view.rows, columns, chosen)
        show_more(context.query, len(view.rows), STEP, view.whole)


def _accuracy(model: ModelView) -> object:
    """A version that was trained from scratch has a file, and an accuracy, for each precision."""
    rated = sorted(export.accuracy for export in model.exports if export.accuracy is not None)
    if rated and model.accuracy_record is None:
        return " to ".join(dict.fromkeys(map(words.percent, (rated[0], rated[-1]))))
    return ladder.show_accuracy(model.accuracy_record)


def show_evaluation(found: EvaluationView) -> None:
    """Show the accuracy, the most common mistakes, and which pictures would help."""
    say(f"Version {found.version}: {found.summary}.", tag="p")
    if found.confusions:
        say(f"{found.confusions}.", "soft small", "p")
    if found.advice:
        say(found.advice, "soft small", "p")
    elif found.wanted:
        say(f"More pictures of {quoted(found.wanted)} would help most.", "soft small", "p")


def _classes(found: EvaluationView) -> None:
    columns: list[Column[ClassAccuracyView]] = [
        Column("Class", lambda row: row.name),
        Column("Correct", lambda row: f"{row.right:,} of {row.pictures:,}", number=True),
        Column(
            "Most often mistaken for",
            lambda row: f"{row.taken_for} ({row.confused:,})" if row.confused else words.NOTHING,
        ),
    ]
    with box("inset"):
        show_evaluation(found)
        listed = plural(sum(row.pictures for row in found.classes), "validation picture")
        say(f"The table covers {listed} of the devices that run this version.", "soft small", "p")
    table(found.classes[:CLASSES_SHOWN], columns)
    if len(found.classes) > CLASSES_SHOWN:
        say(f"{len(found.classes) - CLASSES_SHOWN:,} more classes have higher accuracy.", "inset soft small", "p")


PAGE: Final = Page("/models", "Models", View, show)
