"""Dialogs that ask for a few values and run a command.

A dialog belongs to the window rather than to its button, so it stays open when the page behind it changes. Enter
submits it, Escape closes it, and errors appear inside it.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from fastapi import APIRouter, Request, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import PlainTextResponse
from nicegui import background_tasks, ui
from sqlalchemy.exc import SQLAlchemyError

from bitfleet.aggregator.api import problems
from bitfleet.aggregator.api.app import BUNDLE_FILES
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.views.changes import ChangeAnswer
from bitfleet.aggregator.dashboard.live import PageContext, RightsChanged
from bitfleet.aggregator.dashboard.parts import Draw, box, button, empty, say
from bitfleet.aggregator.dashboard.sessions import Sessions
from bitfleet.aggregator.dashboard.virtual_dom import Branch, Node, drawn
from bitfleet.aggregator.errors import Busy, CommandRefused, storage_failure
from bitfleet.aggregator.roles import least
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.text import printable

Values = Mapping[str, str]
Act = Callable[[ApiContext, Values], Any]
WATCHES_EVERY_S: Final = 1.0
TYPED: Final = """({ currentTarget: form }) => {
  clearTimeout(form.typing);
  form.typing = setTimeout(() => form.isConnected && emit(Object.fromEntries(new FormData(form))), 250);
}"""
"""Sends the values of a form when the user pauses."""

log = logging.getLogger("bitfleet.aggregator")
SUBMIT: Final = """async (event) => {
  event.preventDefault();
  const form = event.target, values = {}, button = form.querySelector("[type=submit]");
  button.disabled = true; // a large file takes a while
  try {
    for (const [name, value] of new FormData(form)) {
      if (!(value instanceof File)) { values[name] = value; continue; }
      if (!value.name) continue; // none was chosen
      const answer = await fetch(form.action, { method: "POST", body: value });
      if (!answer.ok) throw new Error((await answer.json()).detail);
      values[name] = `${values[name] ?? ""} ${await answer.text()}`;
    }
  } catch (error) {
    values.trouble = `The file was not sent: ${error.message}`;
  }
  button.disabled = false;
  emit(values);
}"""
"""Submits a form. Files are too large for the WebSocket, so they are posted and replaced by their digests."""


@dataclass(frozen=True, slots=True)
class Field:
    """One field of a dialog.

    Attributes:
        choices: option labels by value; if empty, the field is a text input.
        known: suggestions for autocompletion.
        below: a hint under the field.
        kind: the HTML input type; "file" accepts several files, and its value is their digests.
    """

    name: str
    label: str
    value: str = ""
    choices: Mapping[str, str] = field(default_factory=dict)
    known: Sequence[str] = ()
    below: str = ""
    kind: str = "text"


@dataclass(frozen=True)
class Question:
    """The content and action of a dialog.

    Attributes:
        do: the label of the submit button.
        act: runs the command with the field values, in a worker thread.
        done: turns the result of `act` into a success message.
        result: draws the result of `act` instead, for things that are shown only once.
        danger: whether it cannot be undone.
        at_once: whether to submit immediately, for dialogs that only display something.
        preview: returns what `act` would do, which is shown while the user types.
        watch: turns the result of `act` into what `result` draws, every second and in a worker thread.
    """

    title: str
    words: str
    do: str
    act: Act
    done: Callable[[Any], str] = str
    fields: Sequence[Field] = ()
    result: Callable[[Any], None] | None = None
    danger: bool = False
    at_once: bool = False
    preview: Callable[[ApiContext, Values], ChangeAnswer] | None = None
    watch: Callable[[JobSession, Any], Any] | None = None


def offer(
    context: PageContext, route: str, words: str, question: Question | Callable[[], Question], classes: str = ""
) -> None:
    """A button that opens a dialog, for users who may use a route of the API. Others see the required role."""
    if context.may(route):
        button(words, lambda: _open(context, route, question() if callable(question) else question), classes)
    else:
        say(f"{words}: for {least(route)}s", "soft small")


def _open(context: PageContext, route: str, question: Question) -> None:
    """Open a dialog unless one is open: on a slow connection people press twice."""
    if not context.asks:
        _Dialog(context, route, question)


def only_for(route: str, what: str) -> None:
    """Show the required role in place of restricted content."""
    empty(f"{what} is for {least(route)}s", "Sign in with a token that has this role.")


class _Dialog:
    """An open dialog, which is deleted when it closes."""

    def __init__(self, context: PageContext, route: str, question: Question) -> None:
        self._context = context
        self._route = route
        self._question = question
        with context.client, ui.dialog(value=True) as self._dialog:
            self._sheet = Branch(ui.element("div").classes("sheet"))
        self._dialog.props["aria-label"] = question.title
        self._dialog.on_value_change(lambda event: None if event.value else self._end())
        context.asks = True
        self._error = ""
        self._busy = question.at_once
        self._effect = ChangeAnswer()
        self._typed: Values = {}
        self._previewing = asyncio.Lock()
        self._show(self._form)
        if question.at_once:
            background_tasks.create(self._send({}), name="dialog")
        elif question.preview:
            background_tasks.create(self._preview({each.name: each.value for each in question.fields}), name="dialog")

    def _end(self) -> None:
        self._context.asks = False
        self._dialog.delete()

    def _show(self, draw: Draw) -> None:
        self._sheet.show(drawn(draw))

    def _form(self) -> None:
        question = self._question
        with box(tag="form").on("submit", self._send, SUBMIT) as form:
            if any(each.kind == "file" for each in question.fields):
                form.props["action"] = BUNDLE_FILES
            say(question.title, tag="h2")
            say(question.words, "soft", "p")
            for place, each in enumerate(question.fields):
                _draw_field(each, first=place == 0)
            if question.preview:
                form.on("input", self._preview, TYPED)
                _draw_effect(self._effect)
            if self._error:
                say(self._error, "trouble", "p").props["role"] = "alert"
            with box("row"):
                cancel = button("Cancel", self._dialog.close)
                send = say(question.do, f"button main-one {'danger' if question.danger else ''}", "button")
                send.props |= {"type": "submit", "disabled": self._busy}
                if not question.fields:  # holding down Enter must not confirm a dangerous action
                    (cancel if question.danger else send).props["autofocus"] = True

    async def _preview(self, values: Values) -> None:
        self._typed = values
        async with self._previewing:
            if values is not self._typed or self._question.preview is None:
                return  # the user has typed more meanwhile
            effect, trouble = await asyncio.to_thread(self._run, self._question.preview, values)
        if values is self._typed and not self._dialog.is_deleted:
            self._effect = effect or ChangeAnswer(warnings=[] if trouble == self._error else [trouble])
            self._show(self._form)

    async def _send(self, values: Values) -> None:
        self._error = ""
        self._busy = True
        self._show(self._form)
        answer, self._error = await asyncio.to_thread(self._run, self._question.act, values)
        if self._dialog.is_deleted:
            return  # closed meanwhile
        if self._error:
            self._busy = False
            self._effect = ChangeAnswer()
            self._show(self._form)
            return
        self._context.refresh()
        if self._question.result is None:
            self._dialog.close()
            with self._context.client:
                _notify(self._question.done(answer), answer.warnings if isinstance(answer, ChangeAnswer) else [])
        elif self._question.watch is None:
            self._show(lambda: self._result(answer))
        else:
            await self._follow(self._question.watch, answer)

    async def _follow(self, watch: Callable[[JobSession, Any], Any], answer: Any) -> None:
        """Redraw the result until the dialog closes."""
        while not self._dialog.is_deleted:
            # The page itself reloads, or reports the database's failure.
            with suppress(RightsChanged, SQLAlchemyError):
                found = await asyncio.to_thread(self._context.reading, lambda session, _: watch(session, answer))
                if not self._dialog.is_deleted:
                    self._show(partial(self._result, found))
            await asyncio.sleep(WATCHES_EVERY_S)

    def _run(self, act: Act, values: Values) -> tuple[Any, str]:
        """Run a command, and return its result and an error message."""
        given = {name: str(value).strip() for name, value in values.items()}
        if trouble := given.get("trouble"):
            return None, trouble
        try:
            return act(self._context.acting(self._route), given), ""
        except (CommandRefused, Busy) as error:
            return None, str(error)
        except Exception as error:
            log.exception("%s failed on the web page", self._route)
            unexpected = f"Something went wrong ({type(error).__name__}). See the aggregator's log."
            return None, storage_failure(error) or unexpected

    def _result(self, answer: Any) -> None:
        if self._question.result:
            self._question.result(answer)
        with box("row"):
            done = button("Done", self._dialog.close, "main-one")
            done.props["autofocus"] = True  # which applies only while the dialog is still opening
            done.props[":onVnodeMounted"] = "node => node.el.focus({preventScroll: true})"


def _notify(done: str, warnings: Sequence[str]) -> None:
    text = f"{done}. {' '.join(warnings)}" if warnings else done
    ui.notify(printable(text), type="warning" if warnings else "positive", position="bottom")


def _draw_effect(effect: ChangeAnswer) -> None:
    with box("effect small", key="effect") as element:
        element.props["role"] = "status"
        for line in effect.summary:
            say(line, tag="p")
        for line in effect.warnings:
            say(line, "notice", "p")


def _draw_field(each: Field, *, first: bool) -> None:
    with box("field", "label", each.name):
        say(each.label)
        tag = "select" if each.choices else "input"
        element = Node(tag, props={"name": each.name, "autofocus": first, "autocomplete": "off"})
        if each.choices:
            with element:
                for value, words in each.choices.items():
                    say(words, tag="option").props |= {"value": value, "selected": value == each.value}
        else:
            # Not `value`, which Vue writes again whenever anything on the page changes.
            element.props |= {"type": each.kind, "defaultValue": each.value}
            if each.kind == "file":
                element.props["multiple"] = True
            else:
                element.on("focus", lambda _: None, "(event) => event.target.select()")
        if each.known:
            element.props["list"] = f"known-{each.name}"
            with Node("datalist", props={"id": f"known-{each.name}"}):
                for known in each.known:
                    say("", tag="option").props["value"] = known
        if each.below:
            say(each.below, "soft small")


def upload_routes(api: ApiContext, sessions: Sessions) -> APIRouter:
    """Create the route that stores a file and returns its digest. Unused uploads are pruned with other old files."""
    router = APIRouter(include_in_schema=False)

    @router.post(BUNDLE_FILES)
    async def upload(request: Request) -> Response:
        actor = await run_in_threadpool(sessions.actor, request)
        needed = least("add_agent")
        if not actor.may(needed):  # before the body is read
            return problems.problem(HTTPStatus.FORBIDDEN, f"this is for {needed}s: sign in as one")
        return PlainTextResponse(await run_in_threadpool(api.fleet.blobs.put, await request.body()))

    return router
