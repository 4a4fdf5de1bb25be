"""The routes for pictures and their classes."""

import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from edge.camera import editing
from edge.camera.library import Picture, class_name
from edge.camera.page import views
from edge.camera.page.request import Json, Request, path_of
from edge.camera.page.rows import Row, rows_of
from protocol.classifier.class_names import quoted
from protocol.cli.text import plural

GALLERY: Final = 48
"""How many pictures of a class are loaded at a time."""


def rows(request: Request) -> Json:
    return {"html": views.waiting_rows(rows_of(request.camera.learner, request.question), request.url_of)}


def accuracy(request: Request) -> Json:
    learner = request.camera.learner
    question = request.question
    review = learner.of(question).review
    before = learner.history(question).last_week(time.time())
    recent = learner.recent_answers(question)
    return {"html": views.accuracy(review, before, +_counts(request), request.url_of, recent)}


def _counts(request: Request) -> Counter[str]:
    return Counter({name: len(each) for name, each in editing.pictures_of(request.camera, request.question).items()})


def classes(request: Request) -> Json:
    names = request.camera.learner.of(request.question).names
    counts = _counts(request)
    ordered = sorted(counts, key=lambda name: (not counts[name], name.casefold()))
    return {"classes": [{"name": name, "pictures": counts[name], "removed": not names.title(name)} for name in ordered]}


def gallery(request: Request) -> Json:
    """List the pictures of a class, newest first, without the first `skip`."""
    newest = editing.pictures_of(request.camera, request.question).get(request.text("name"), [])[::-1]
    shown = newest[request.number("skip", "0") :]
    return {"pictures": list(map(request.url_of, shown[:GALLERY])), "more": len(shown) > GALLERY}


def label(request: Request) -> Json:
    return labelled(request, request.pictures(), request.text("name"))


def labelled(request: Request, names: Sequence[str], name: str) -> Json:
    """Label pictures, and return the requests that undo it."""
    library = request.camera.learner.library
    before = {each.name: each.answer for each in filter(None, map(library.get, names))}
    moved = library.label(names, name)
    undo: dict[str, list[str]] = {}
    for old, new in moved.items():
        undo.setdefault(before.get(old, ""), []).append(path_of(new))
    done = f"Labelled {plural(len(moved), 'picture')} as {name.strip()}." if name else "Undone."
    message = done + _gone(len(names) - len(moved))
    return {"message": message, "undo": [{"name": old, "pictures": urls} for old, urls in undo.items()]}


def delete(request: Request) -> Json:
    names = request.pictures()
    deleted = request.camera.learner.library.delete(names)
    return {"message": f"Deleted {plural(deleted, 'picture')}.{_gone(len(names) - deleted)}"}


def _gone(count: int) -> str:
    return f" Skipped {plural(count, 'picture')} that had been labelled or deleted elsewhere." if count else ""


def keep(request: Request) -> Json:
    """Keep what `region` shows, or what all regions show. With `name`, label it too."""
    camera = request.camera
    wanted = request.body.get("region")
    name = request.text("name", "")

    def work() -> list[Picture]:
        regions = [each for view in camera.views.values() for each in view.watcher.regions.items()]
        return [kept for key, each in regions if wanted in (None, key) and (kept := each.keep(time.monotonic()))]

    if not (kept := camera.do(work)):
        raise ValueError("There is no picture to keep yet.")
    if name:
        return labelled(request, [each.name for each in kept], name)
    return {"html": views.waiting_rows([Row([picture]) for picture in kept], request.url_of)}


def rename_class(request: Request) -> Json:
    camera = request.camera
    question = request.question
    old = request.text("name")
    typed = request.text("new")
    before = editing.pictures_of(camera, question)
    typed = typed.strip() or class_name(typed)
    new = camera.do(lambda: editing.rename_class(camera, question, old, typed))
    is_merged = new in before and new != old
    return {"message": f"Merged {quoted(old)} into {quoted(new)}." if is_merged else f"Renamed to {quoted(new)}."}


def delete_class(request: Request) -> Json:
    camera = request.camera
    question = request.question
    name = request.text("name")
    camera.do(lambda: editing.rename_class(camera, question, name, ""))
    return {"message": f"Deleted the class {quoted(name)}."}
