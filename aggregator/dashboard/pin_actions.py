"""The forms that pin a job or a group, roll a job back, and release either."""

from collections.abc import Callable, Sequence
from typing import Final

from bitfleet.aggregator.api.control import job_pins
from bitfleet.aggregator.api.control.job_pins import PinChange
from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.devices import group_names
from bitfleet.aggregator.api.queries.models import model_view, model_views
from bitfleet.aggregator.api.queries.pins import owners_by_version, pins_view
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.models import ModelView
from bitfleet.aggregator.api.views.pins import LATEST, PinsView, Version, describe_shared, owner
from bitfleet.aggregator.dashboard.dialogs import Field, Form, Preview, Values
from bitfleet.aggregator.dashboard.rendering import Visit
from bitfleet.aggregator.errors import CommandRefused, Fault

_OFFERED: Final = 30
"""A form offers this many of the newest versions, besides those that are pinned."""
FOLLOW: Final = {LATEST: "Follow the latest version"}


def pin_job(visit: Visit, targets: Sequence[str]) -> Form:
    """The target is `VERSION:GROUP`, and either part may be empty. They only set the fields."""
    version, _, group = targets[0].partition(":")
    versions = version_choices(visit, version)
    if not versions:
        raise CommandRefused(Fault.CONFLICT, "the job has no version that can be pinned yet")
    fleet = visit.api.fleet
    with fleet.store.reading() as session:
        groups = [name for name in group_names(session) if fleet.job_of_group(name) == visit.api.context.name]
    fields = [Field("version", "Version", version, choices=versions | FOLLOW if groups or group else versions)]
    if groups or group:
        choices = {"": "The whole job"} | {name: f"Group {name}" for name in (*groups, group) if name}
        fields.append(Field("group", "Devices", group, choices=choices))
    return _form(
        visit,
        title="Pin to a version",
        text="Devices run this version until you move the pin, and the fleet goes on learning. Each device keeps its"
        " rung, and gets the file that this rung had at the time.",
        button="Pin",
        change=lambda values: PinChange("pin_job", parse_version(values["version"]), values.get("group", "")),
        fields=fields,
    )


def unpin_job(visit: Visit, targets: Sequence[str]) -> Form:
    group = targets[0]
    is_rollback = any(pin.group == group and pin.is_rollback for pin in _pins(visit).shared)
    return _form(
        visit,
        title="Release the rollback?" if is_rollback else f"Unpin {owner(group)}?",
        text="Its devices follow the latest version, unless another pin holds them.",
        button="Release" if is_rollback else "Unpin",
        change=lambda _: PinChange("unpin_job", group=group),
    )


def roll_back(visit: Visit, targets: Sequence[str]) -> Form:
    version = parse_version(targets[0])
    if not isinstance(version, int):
        raise CommandRefused(Fault.INVALID, f"{targets[0]!r}: expected a version")
    return _form(
        visit,
        title=f"Roll back to version {version}?",
        text="Devices get the file of this version, and keep it until you release the rollback. The fleet goes on"
        " learning.",
        button="Roll back",
        change=lambda _: PinChange("roll_back", version),
    )


def _form(
    visit: Visit,
    *,
    title: str,
    text: str,
    button: str,
    change: Callable[[Values], PinChange],
    fields: Sequence[Field] = (),
) -> Form:
    def preview(values: Values) -> Preview:
        answer = job_pins.run(visit.api, change(values), dry_run=True)
        return Preview(answer.summary, answer.warnings)

    pins = _pins(visit)
    present = [describe_shared(pin).removesuffix(".") for pin in pins.shared]
    return Form(
        title=title,
        text=text,
        button=button,
        run=lambda values: outcomes.job_pin_changed(job_pins.run(visit.api, change(values))),
        fields=fields,
        present=[*(fact[0].lower() + fact[1:] for fact in present), *([] if pins.of_job else ["the job was unpinned"])],
        preview=preview,
    )


def _pins(visit: Visit) -> PinsView:
    with visit.api.context.store.reading() as session:
        return pins_view(session, visit.api.context)


def version_choices(visit: Visit, *wanted: str) -> dict[str, str]:
    """Label the versions that can be pinned, newest first. The `wanted` ones are among them however old they are."""
    context = visit.api.context
    with context.store.reading() as session:
        models = {model.version: model for model in model_views(session, context, Window(_OFFERED), exported=True).rows}
        numbers = {number for number in map(parse_version, wanted) if isinstance(number, int)}
        for number in (numbers | owners_by_version(session).keys()) - models.keys():
            if model := model_view(session, context, number):
                models[number] = model
    return {str(number): _label(model) for number, model in sorted(models.items(), reverse=True) if model.can_pin}


def _label(model: ModelView) -> str:
    files = ", ".join(file.name for file in model.exports)
    accuracy = model.accuracy_record.figure if model.accuracy_record else ""
    return ", ".join(filter(None, [f"Version {model.version}", files, accuracy]))


def parse_version(text: str) -> Version | None:
    if text == LATEST:
        return LATEST
    return int(text) if text.isdecimal() and len(text) < 10 else None


ACTIONS: Final = (pin_job, unpin_job, roll_back)
