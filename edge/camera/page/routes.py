"""What the page can ask for. Each route takes the request's values, and returns JSON or raises ValueError."""

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from bitfleet.common.number_formats import plural
from bitfleet.common.urls import without_login
from bitfleet.edge.camera import editing, pace
from bitfleet.edge.camera.editing import pictures_of
from bitfleet.edge.camera.page import labelling
from bitfleet.edge.camera.page.request import Json, Request, live_path
from bitfleet.edge.camera.view import View
from bitfleet.edge.settings.camera import NAMED, broker, regions
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.protocol.classifier.class_names import quoted, simplified
from bitfleet.protocol.text import printable

# --- Questions, regions, cameras and the broker ---


def _choose(request: Request, key: str, value: Any) -> None:
    request.camera.do(partial(request.camera.choose, key, value))


def _save_region(request: Request) -> Json:
    """Add a region, or change the one named `old`. It is named after its question unless it has a `name`."""
    old = None if request.body.get("old") is None else request.text("old")
    question = request.text("question")
    if not question.strip() and (question or old is None):
        raise ValueError("A question needs a name, such as gate.")
    name = request.text("name", "").strip() or question.strip()
    try:
        table = {key: request.body[key] for key in ("box", "question", "camera", "zoom") if key in request.body}
        (region,) = regions({name: table}).values()
    except ConfigError as error:
        raise ValueError(str(error).rpartition(": ")[2].capitalize()) from None
    request.camera.do(partial(editing.save_region, request.camera, old, name, region, request.confirmation))
    return {"message": "Saved.", "question": region.question}


def _remove_region(request: Request) -> Json:
    name = request.text("name")
    regions = request.camera.choices.config.regions
    if name not in regions:
        raise ValueError(f"There is no region {quoted(name)} any more.")
    request.confirmation.require(f"Remove the region {quoted(name)} and its box? Its pictures are kept.")
    _choose(request, "region", {key: asdict(each) for key, each in regions.items() if key != name})
    return {"message": "Region removed. Its labelled pictures are kept."}


def _delete_question(request: Request) -> Json:
    question = request.text("question")
    deleted = request.camera.do(partial(editing.delete_question, request.camera, question, request.confirmation))
    return {"message": f"Deleted the question and {plural(deleted, 'picture')}."}


def _set_camera(request: Request) -> Json:
    """Add a camera, or remove it if `source` is empty. The page cannot name folders or commands on the device."""
    name = request.text("name").strip()
    source = request.text("source").strip()
    if source and not ("://" in source or source in NAMED or source.startswith(("/dev/video", "/dev/v4l/"))):
        raise ValueError("Expected a URL such as rtsp://10.0.0.5/stream, a device such as /dev/video0, or pi.")
    if ".." in source and "://" not in source:
        raise ValueError("Expected a device such as /dev/video0.")
    more = dict(request.camera.choices.config.more)
    if source:
        if name in more and more[name].get("source") != source:
            request.confirmation.require(f"There is already a camera {quoted(name)}. Replace its address?")
        more[name] = {key: each for key, each in more.get(name, {}).items() if key != "command"} | {"source": source}
    elif name in more:
        request.confirmation.require(f"Remove the camera {quoted(name)} and its address? Its pictures are kept.")
        del more[name]
    else:
        raise ValueError(f"There is no camera {quoted(name)} that can be removed.")
    _choose(request, "more", more)
    return {"message": "Camera saved." if source else "Camera removed. Its labelled pictures are kept."}


def _set_broker(request: Request) -> Json:
    """Set the broker, or remove it if `url` is empty."""
    typed = request.text("url").strip()
    url = broker(typed if "://" in typed or not typed else f"mqtt://{typed}")
    current = request.camera.choices.config.mqtt
    if current and url != current:
        verb = "Replace" if url else "Remove"
        entities = "" if url else " Home Assistant loses the camera's entities."
        request.confirmation.require(f"{verb} the broker {without_login(current)}?{entities}")
    _choose(request, "mqtt", url)
    return {"message": "Broker saved." if url else "Broker removed."}


def _send_pictures(request: Request) -> Json:
    _choose(request, "mqtt_pictures", request.body.get("on"))
    return {"message": "The broker gets a picture of each visit." if request.body["on"] else "No pictures are sent."}


# --- The present state ---

MAX_CLASSES_SHOWN: Final = 40
"""The fleet may know hundreds of classes. The others can be typed."""
RUN: Final = secrets.token_hex(8)
"""Tells an open page that the camera has restarted, and so have its counters."""


def _now(request: Request) -> Json:
    camera = request.camera
    config = request.camera.choices.config
    states = camera.states
    learner = camera.learner
    broker = camera.brokers.current
    asked = [*(region.question for region in config.regions.values()), *learner.library.questions()]
    names = {simplified(name): name for name in reversed(asked)}
    cameras = [_of_camera(request, view) for view in camera.views.values()]
    return _of_question(request, request.question) | {
        "run": RUN,
        "device": camera.device,
        "live": cameras[0]["live"],
        "cameras": cameras,
        "regions": [
            (states[name].as_json() if name in states else {})
            | {"region": name, "box": region.box, "camera": region.camera, "zoom": region.zoom}
            | {"question": names[simplified(region.question)]}
            for name, region in config.regions.items()
        ],
        "questions": [_of_question(request, names[key]) for key in dict.fromkeys(map(simplified, asked))],
        "fleet_questions": learner.fleet.questions[:MAX_CLASSES_SHOWN],
        "problems": [*camera.problems, *pace.budget_notes(camera.pace, config.every_s)],
        "refresh_s": camera.pace.page_pause_s,
        "visits": camera.visits.changes,
        "mqtt": without_login(config.mqtt),
        "mqtt_pictures": config.mqtt_pictures,
        "connected": broker is not None and broker.is_connected and not broker.problem,
    }


def _of_camera(request: Request, view: View) -> Json:
    """`frame` changes with the picture, so that the page loads each only once."""
    if (seen := view.watcher.last_seen) is None:
        return {"camera": view.name, "live": ""}
    return {
        "camera": view.name,
        "live": request.signed(live_path(view.name)),
        "frame": seen.number,
        "age_s": round(time.monotonic() - view.seen_at_s),
    }


def _of_question(request: Request, question: str) -> Json:
    learner = request.camera.learner
    classes = pictures_of(request.camera, question)
    common = sorted(filter(learner.of(question).names.title, classes), key=lambda name: -len(classes[name]))
    return {
        "question": question,
        "waiting": len(learner.library.waiting(question)),
        "labelled": sum(map(len, classes.values())),
        "classes": sorted(map(printable, common[:MAX_CLASSES_SHOWN]), key=str.casefold),
        "review": learner.of(question).number,
    }


ROUTES: Final[Mapping[tuple[str, str], Callable[[Request], Json]]] = {
    ("GET", "now"): _now,
    ("GET", "rows"): labelling.rows,
    ("GET", "accuracy"): labelling.accuracy,
    ("GET", "classes"): labelling.classes,
    ("GET", "gallery"): labelling.gallery,
    ("POST", "label"): labelling.label,
    ("POST", "undo"): labelling.undo,
    ("POST", "delete"): labelling.delete,
    ("POST", "keep"): labelling.keep,
    ("POST", "rename-class"): labelling.rename_class,
    ("POST", "delete-class"): labelling.delete_class,
    ("GET", "history"): labelling.history,
    ("POST", "correct"): labelling.correct_visit,
    ("POST", "clear-history"): labelling.clear_history,
    ("POST", "region"): _save_region,
    ("POST", "remove-region"): _remove_region,
    ("POST", "delete-question"): _delete_question,
    ("POST", "camera"): _set_camera,
    ("POST", "broker"): _set_broker,
    ("POST", "send-pictures"): _send_pictures,
}
