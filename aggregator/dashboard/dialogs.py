"""The one way in which the page changes the fleet: a button opens a form, which previews and runs a command.

An action is a function that reads the present state and returns its `Form`. It raises CommandRefused if the command
cannot work. It is called again for every preview and submission, with the rights that the user has at that moment.

The server remembers each open dialog, and so guarantees two things. A dialog runs its command once: submitting it again
only repeats the answer. And it overwrites only what its user has seen: if `Form.present` has changed since it was
opened, the form comes back with the news.
"""

import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from threading import Lock
from typing import Annotated, Final

from fastapi import APIRouter, Depends, Request, Response
from fastapi.concurrency import run_in_threadpool
from starlette.datastructures import FormData, UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser

from bitfleet.aggregator.api.app import BUNDLE_FILES, MAX_BUNDLE_BYTES
from bitfleet.aggregator.api.queries.page import device_settings
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.dashboard.devices import selected_devices
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.dashboard.sessions import LIVES_S
from bitfleet.aggregator.errors import CommandRefused, Fault

MOST_OPEN: Final = 50
"""Dialogs for each user. Browsers report when one closes, so more remain only after crashes."""
_MOST_FILES: Final = 10
_EXPIRED: Final = "This dialog has expired, or the aggregator was restarted. Close it, and open it again."


@dataclass(frozen=True, slots=True)
class Field:
    """One field of a form.

    Attributes:
        value: the present value, which is stored unchanged if the user submits it.
        choices: the labels of a select's options, by value.
        known: suggestions for a text input.
        kind: the input's type in HTML, or "lines" for several lines of text.
    """

    name: str
    label: str
    value: str = ""
    choices: Mapping[str, str] = field(default_factory=dict)
    known: Sequence[str] = ()
    hint: str = ""
    kind: str = "text"


class Values(dict[str, str]):
    """What the user has entered, by the name of the field, and the content of any files."""

    files: Sequence[bytes] = ()


@dataclass(frozen=True, slots=True)
class Preview:
    """What a command would do. What it would remove is among the warnings."""

    summary: Sequence[str] = ()
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Sheet:
    """An answer that stays in the dialog.

    Attributes:
        read: returns the variables of the template.
        has_secret: whether it shows something only once. Then only its own button closes it.
        is_live: whether it is drawn again every second.
        steps: what its buttons do, by name.
    """

    template: str
    read: Callable[[Visit], Variables]
    has_secret: bool = False
    is_live: bool = False
    steps: Mapping[str, Callable[[Visit], Response | None]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Form:
    """The content of a dialog, and its command.

    Attributes:
        run: returns what the command has answered, which closes the dialog, or else a sheet.
        present: sentences about the state that the command would overwrite, such as "the group of attic is roof".
        is_dangerous: whether the command cannot be undone.
        runs_at_once: whether it needs no confirmation, because it only fetches something.
    """

    title: str
    text: str
    button: str
    run: Callable[[Values], Outcome | Sheet]
    fields: Sequence[Field] = ()
    present: Sequence[str] = ()
    preview: Callable[[Values], Preview] | None = None
    is_dangerous: bool = False
    runs_at_once: bool = False


Action = Callable[[Visit, Sequence[str]], Form]
"""Gets the names of its targets, such as devices or a version. Those for the whole job get one empty name."""


@dataclass
class _Dialog:
    """An open dialog. `answer` is set once its command has run."""

    user: str
    job: str
    action: str
    targets: Sequence[str]
    present: frozenset[str]
    ends_s: float = field(default_factory=lambda: time.monotonic() + LIVES_S)
    answer: Outcome | Sheet | None = None
    running: Lock = field(default_factory=Lock)


class Dialogs:
    """The open dialogs of all users, by random keys. They are only in memory, since some have secrets."""

    def __init__(self, actions: Iterable[Action]) -> None:
        self._actions = {action.__name__: action for action in actions}
        self._open = dict[str, _Dialog]()
        self._lock = Lock()

    def open(self, visit: Visit, action: str, targets: Sequence[str]) -> Response:
        if action not in self._actions:
            raise CommandRefused(Fault.NOT_FOUND, f"action {action!r} is not known")
        visit.require(action, targets)
        return self._show_form(visit, action, targets, self._form(visit, action, targets))

    def preview(self, visit: Visit, key: str, entered: FormData) -> Response:
        try:
            dialog = self._find(visit, key)
            form = self._form(visit, dialog.action, dialog.targets)
            preview = form.preview(_values(form, entered)) if form.preview else Preview()
        except CommandRefused as refusal:
            return visit.render("dialogs/preview.html", {"preview": Preview(), "refusal": str(refusal)})
        return visit.render("dialogs/preview.html", {"preview": preview, "refusal": ""})

    def submit(self, visit: Visit, key: str, entered: FormData) -> Response:
        dialog = self._find(visit, key)
        with dialog.running:
            if dialog.answer is None:
                form = self._form(visit, dialog.action, dialog.targets)
                values = _values(form, entered)
                if news := [fact for fact in form.present if fact not in dialog.present]:
                    return self._show_form(visit, dialog.action, dialog.targets, _filled(form, values), news)
                dialog.answer = form.run(values)
        if isinstance(dialog.answer, Sheet):
            return _show_sheet(visit, key, dialog.answer)
        return _show_outcome(visit, dialog.answer, dialog.targets)

    def follow(self, visit: Visit, key: str) -> Response:
        """Draw a sheet again. If that is no longer possible, the browser keeps what it has, which may be a secret."""
        try:
            return _show_sheet(visit, key, self._sheet(visit, key))
        except CommandRefused:
            return Response(status_code=HTTPStatus.NO_CONTENT)

    def take_step(self, visit: Visit, key: str, name: str) -> Response:
        step = self._sheet(visit, key).steps.get(name)
        if step is None:
            raise CommandRefused(Fault.NOT_FOUND, f"this dialog has no step {name!r}")
        with self._find(visit, key).running:
            return step(visit) or Response(status_code=HTTPStatus.NO_CONTENT)

    def close(self, key: str) -> None:
        """The key is enough, so that a dialog also closes after its session has ended."""
        with self._lock:
            self._open.pop(key, None)

    def _find(self, visit: Visit, key: str) -> _Dialog:
        """Return a dialog of this user. Raises CommandRefused unless they still have the right to its action."""
        visit.require("status")
        dialog = self._open.get(key)
        if dialog is None or (dialog.user, dialog.job) != (visit.actor.name, visit.api.context.name):
            raise CommandRefused(Fault.NOT_FOUND, _EXPIRED)
        visit.require(dialog.action, dialog.targets)
        return dialog

    def _sheet(self, visit: Visit, key: str) -> Sheet:
        answer = self._find(visit, key).answer
        if not isinstance(answer, Sheet):
            raise CommandRefused(Fault.CONFLICT, "this dialog has not been submitted")
        return answer

    def _form(self, visit: Visit, action: str, targets: Sequence[str]) -> Form:
        visit.require_job()
        return self._actions[action](visit, targets)

    def _show_form(
        self, visit: Visit, action: str, targets: Sequence[str], form: Form, news: Sequence[str] = ()
    ) -> Response:
        """Each form gets a new key, so that a double click cannot confirm news that the user has not seen."""
        key = secrets.token_urlsafe(16)
        dialog = _Dialog(visit.actor.name, visit.api.context.name, action, targets, frozenset(form.present))
        with self._lock:
            self._open[key] = dialog
            own = [other for other, each in self._open.items() if each.user == dialog.user]
            expired = [other for other, each in self._open.items() if each.ends_s < time.monotonic()]
            for other in {*own[:-MOST_OPEN], *expired}:
                del self._open[other]
        has_files = any(each.kind == "file" for each in form.fields)
        variables = {
            "key": key,
            "form": form,
            "has_files": has_files,
            "url": visit.url(BUNDLE_FILES, dialog=key) if has_files else visit.url(f"/dialogs/{key}"),
            "news": some_of(news, 3),
        }
        return visit.render("dialogs/form.html", variables)


def _values(form: Form, entered: FormData) -> Values:
    values = Values()
    for each in form.fields:
        value = entered.get(each.name, "")
        values[each.name] = value.strip() if isinstance(value, str) else ""
        if each.choices and values[each.name] not in each.choices:
            raise CommandRefused(Fault.INVALID, f"{each.label}: choose one of the options")
    values.files = [upload.file.read() for _, upload in entered.multi_items() if isinstance(upload, UploadFile)]
    return values


def _filled(form: Form, values: Values) -> Form:
    return replace(form, fields=[replace(each, value=values[each.name]) for each in form.fields])


def _show_sheet(visit: Visit, key: str, sheet: Sheet) -> Response:
    return visit.render(sheet.template, {"key": key, "sheet": sheet, **sheet.read(visit)})


def _show_outcome(visit: Visit, outcome: Outcome, targets: Sequence[str]) -> Response:
    lines = _as_sentences(visit, (*outcome.lines, *outcome.warnings), targets)
    response = visit.render("dialogs/outcome.html", {"outcome": outcome, "lines": lines})
    response.headers["HX-Retarget"] = "#notices"
    return response


def _as_sentences(visit: Visit, lines: Sequence[str], targets: Sequence[str]) -> list[str]:
    """Commands print their lines in lower case. A name stays so."""
    firsts = [line.partition(" ")[0].rstrip(",:") for line in lines]
    with visit.api.fleet.store.reading() as session:
        names = {*targets, *(each.id for each in device_settings(session, visit.api.fleet, firsts))}
    return [line if first in names else line[:1].upper() + line[1:] for first, line in zip(firsts, lines, strict=True)]


def _targets(visit: Visit, entered: FormData) -> list[str]:
    visit.require("status")
    if "all" in entered:
        return selected_devices(visit, set(map(str, entered.getlist("except"))))
    return list(map(str, entered.getlist("target")))


async def _entered(request: Request) -> FormData:
    return await request.form(max_files=0, max_fields=10_000)


VisitDep = Annotated[Visit, Depends(Visit.of)]
Entered = Annotated[FormData, Depends(_entered)]


def dialog_routes(dialogs: Dialogs) -> APIRouter:
    """A rejection is answered as in the API, and the browser shows its `detail` in the form."""
    router = APIRouter(include_in_schema=False)

    @router.post("/actions/{action}")
    def open_dialog(visit: VisitDep, action: str, entered: Entered) -> Response:
        return dialogs.open(visit, action, _targets(visit, entered) or [visit.query.get("target", "")])

    @router.post("/selection")
    def count_selection(visit: VisitDep, entered: Entered) -> int:
        return len(_targets(visit, entered))

    @router.post("/dialogs/{key}")
    def submit_dialog(visit: VisitDep, key: str, entered: Entered) -> Response:
        return dialogs.submit(visit, key, entered)

    @router.post(BUNDLE_FILES)
    async def submit_files(visit: VisitDep, dialog: str = "") -> Response:
        """Only this path accepts a large body, also at a root that forwards it. It is read after authorization."""
        await run_in_threadpool(visit.require, "add_agent")
        parser = MultiPartParser(visit.request.headers, visit.request.stream(), max_files=_MOST_FILES)
        parser.spool_max_size = MAX_BUNDLE_BYTES  # a container may have no room for temporary files
        try:
            entered = await parser.parse()
        except (MultiPartException, KeyError) as error:
            raise CommandRefused(Fault.INVALID, "expected the files of a form") from error
        try:
            return await run_in_threadpool(dialogs.submit, visit, dialog, entered)
        finally:
            await entered.close()

    @router.get("/dialogs/{key}")
    def follow_dialog(visit: VisitDep, key: str) -> Response:
        return dialogs.follow(visit, key)

    @router.post("/dialogs/{key}/preview")
    def preview_dialog(visit: VisitDep, key: str, entered: Entered) -> Response:
        return dialogs.preview(visit, key, entered)

    @router.post("/dialogs/{key}/close", status_code=HTTPStatus.NO_CONTENT)
    def close_dialog(key: str) -> None:
        dialogs.close(key)

    @router.post("/dialogs/{key}/steps/{name}")
    def take_step(visit: VisitDep, key: str, name: str) -> Response:
        return dialogs.take_step(visit, key, name)

    return router
