"""The routes that show and label pictures: the rows, the classes, the history, and undoing a label."""

import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from io import BytesIO
from typing import Final

from PIL import Image

from bitfleet.common.number_formats import plural
from bitfleet.edge.camera import editing
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.frames import jpeg_of
from bitfleet.edge.camera.library import Picture, class_name, find_same, in_several_classes, with_copies
from bitfleet.edge.camera.page import views
from bitfleet.edge.camera.page.request import VISITS, Json, Request, name_in, path_of
from bitfleet.edge.camera.page.views import rows_of
from bitfleet.edge.camera.visits import Visit
from bitfleet.edge.camera.watching import QUALITY, cut
from bitfleet.protocol.classifier.class_names import listed, quoted, simplified, split_question
from bitfleet.protocol.text import printable

# --- Pictures and classes ---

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
    contradictions = views.contradictions(in_several_classes(learner.library, question), request.url_of)
    pin_note = learner.pin.note if learner.pin else ""
    return {
        "html": contradictions + views.accuracy(review, before, +_counts(request), request.url_of, recent, pin_note)
    }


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
    names = request.pictures()
    pictures = request.camera.learner.library.follow(names)
    if not pictures:
        return {"message": "Nothing was labelled: the pictures had been moved or deleted elsewhere."}
    answer = _labelled(request, pictures, _chosen_name(request, pictures[0].question))
    return answer | {"message": answer["message"] + _skipped(len(set(names)) - len(pictures))}


def _chosen_name(request: Request, question: str) -> str:
    """Return the `name` to label with. A button marks it as `existing`, and must not bring back a lost class."""
    name = request.text("name")
    if request.body.get("existing") and name not in map(printable, editing.pictures_of(request.camera, question)):
        raise ValueError(f"Nothing was labelled: {quoted(name)} has been renamed or deleted.")
    return name


def _labelled(request: Request, pictures: Sequence[Picture], typed: str) -> Json:
    """Give pictures of one question this label instead of any other. `undo` is the request that takes it back."""
    learner = request.camera.learner
    library = learner.library
    question = pictures[0].question
    title = learner.of(question).names.title
    name = split_question(library.label_for(question, typed))[1]
    differing = [each for each in with_copies(library, pictures) if each.answer != name]
    before = {each.name: each.answer for each in differing}
    moved = library.label(before, name)
    former = sorted({title(before[old]) or before[old] for old in moved if before[old]})
    if not differing:
        message = f"Already labelled as {quoted(name)}."
    elif former:
        message = f"Labelled {plural(len(moved), 'picture')} as {quoted(name)} instead of {listed(former)}."
    else:
        message = f"Labelled {plural(len(moved), 'picture')} as {quoted(name)}."
    undo = {"labels": {path_of(new): before[old] for old, new in moved.items()}} if moved else None
    return {"message": message + _skipped(len(differing) - len(moved)), "name": name, "undo": undo}


def _stored(request: Request, jpeg: bytes, question: str, taken_at: float) -> Picture:
    """Return the library's picture of a frame, which is added if there is none."""
    learner = request.camera.learner
    same = find_same(learner.library, jpeg, question, taken_at)
    return same or learner.library.add(jpeg, learner.least_useful, question, taken_at)


def delete(request: Request) -> Json:
    """Delete pictures, except those that have been given another label since the page showed them."""
    library = request.camera.learner.library
    names = set(request.pictures())
    if count := sum(library.get(name) is not None for name in names):
        request.confirmation.require(f"Delete {plural(count, 'picture')}? This cannot be undone.")
    deleted = library.delete(names)
    return {"message": f"Deleted {plural(deleted, 'picture')}.{_skipped(len(names) - deleted)}"}


def _skipped(count: int) -> str:
    return f" Skipped {plural(count, 'picture')} that had been moved or deleted elsewhere." if count else ""


def keep(request: Request) -> Json:
    """Keep what `region` showed in the live picture `frame`. With `name`, label it too."""
    region = request.camera.choices.config.regions.get(request.text("region"))
    shown = request.frames.get(region.camera, request.text("frame")) if region else None
    if shown is not None and not shown.jpegs:
        raise ValueError("The picture is blank, so it was not kept.")
    if region is None or shown is None or region not in shown.jpegs:
        raise ValueError("Nothing was labelled: the camera no longer has that picture. Try again.")
    name = request.text("name", "") and _chosen_name(request, region.question)
    picture = _stored(request, shown.jpegs[region], region.question, shown.at)
    if name:
        return _labelled(request, [picture], name) | {"picture": request.url_of(picture)}
    return {"html": views.single_row(picture, request.url_of)}


def rename_class(request: Request) -> Json:
    camera = request.camera
    question = request.question
    old = request.text("name")
    typed = request.text("new")
    before = editing.pictures_of(camera, question)
    typed = typed.strip() or class_name(typed)
    new = camera.do(partial(editing.rename_class, camera, question, old, typed, request.confirmation))
    is_merged = new in before and new != old
    return {"message": f"Merged {quoted(old)} into {quoted(new)}." if is_merged else f"Renamed to {quoted(new)}."}


def delete_class(request: Request) -> Json:
    camera = request.camera
    name = request.text("name")
    camera.do(partial(editing.rename_class, camera, request.question, name, "", request.confirmation))
    return {"message": f"Deleted the class {quoted(name)}."}


# --- The history ---

VISITS_AT_ONCE: Final = 20


def history(request: Request) -> Json:
    """List the newest `count` visits of a question, or only those of the class `seen`."""
    camera = request.camera
    count = request.number("count", str(VISITS_AT_ONCE))
    seen = request.text("seen", "")
    regions = {region_id: name for name, (_, region_id) in camera.choices.regions.items()}
    key = simplified(request.question)
    names = camera.learner.of(request.question).names

    def described(visit: Visit) -> Json:
        return {
            "visit": str(visit.number),
            "at": visit.at,
            "region": regions.get(visit.region_id, visit.region_id),
            "seen": visit.seen and (names.title(visit.seen) or visit.seen),
            "confidence": round(visit.confidence, 2),
            "label": names.title(visit.label),
            "picture": request.signed(f"{VISITS}{visit.number}") if visit.size else "",
        }

    own = (each for each in camera.visits.newest_first() if simplified(each.question) == key)
    found = [each for each in own if not seen or names.title(each.label or each.seen or "") == seen]
    return {"visits": list(map(described, found[:count])), "more": len(found) > count}


def correct_visit(request: Request) -> Json:
    """Label a visit's picture."""
    camera = request.camera
    if (visit := camera.visits.get(request.number("visit"))) is None or not visit.size:
        raise ValueError("This picture is gone.")
    name = _chosen_name(request, visit.question)
    with Image.open(BytesIO(camera.visits.picture(visit))) as picture:
        jpeg = jpeg_of(cut(picture, visit.focus), QUALITY)
    answer = _labelled(request, [_stored(request, jpeg, visit.question, visit.at)], name)
    _set_label(camera, visit.number, answer["name"])
    if answer["undo"]:
        answer["undo"] |= {"visit": str(visit.number), "label": visit.label}
    return answer


def _set_label(camera: Camera, number: int, label: str) -> None:
    camera.visits.change(lambda each: replace(each, label=label) if each.number == number else each)


def clear_history(request: Request) -> Json:
    request.confirmation.require("Delete the history of all questions? This cannot be undone.")
    request.camera.visits.delete(request.camera.visits.newest_first())
    return {"message": "History cleared."}


# --- Undo ---
# Takes back a label. A picture that was moved or deleted since is left alone, because somebody has decided that.


def undo(request: Request) -> Json:
    """`labels` has the former label for each picture's URL. A `visit` gets its former `label` too."""
    labels = request.body.get("labels")
    if not isinstance(labels, dict) or not all(isinstance(label, str) for label in labels.values()):
        raise ValueError("labels: expected a label for each URL")
    names = defaultdict[str, list[str]](list)
    for url, label in labels.items():
        names[label].append(name_in(url))
    library = request.camera.learner.library
    counts = {label: len(library.label(each, label)) for label, each in names.items()}
    done = [_described(label, count) for label, count in counts.items() if count]
    if done and "visit" in request.body:
        _set_label(request.camera, request.number("visit"), request.text("label"))
    message = f"Undone: {', and '.join(done)}." if done else "Nothing was undone."
    skipped = len(labels) - sum(counts.values())
    if skipped:
        message += f" {plural(skipped, 'picture')} had been moved or deleted since, or the class was renamed."
    return {"message": message, "is_complete": not skipped}


def _described(label: str, count: int) -> str:
    pictures = plural(count, "picture")
    return f"moved {pictures} back to {quoted(label)}" if label else f"removed the label of {pictures}"
