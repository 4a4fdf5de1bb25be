"""What the page can ask for. Each route takes the request's values, and returns JSON or raises ValueError."""

import secrets
import time
from collections.abc import Callable, Mapping
from typing import Final

from bitfleet.common.urls import without_login
from bitfleet.edge.camera.editing import pictures_of
from bitfleet.edge.camera.page import budget, history, labelling, setup, undo
from bitfleet.edge.camera.page.live import live_path
from bitfleet.edge.camera.page.request import Json, Request
from bitfleet.edge.camera.view import View
from bitfleet.protocol.classifier.class_names import simplified
from bitfleet.protocol.text import printable

MAX_CLASSES_SHOWN: Final = 40
"""The fleet may know hundreds of classes. The others can be typed."""
RUN: Final = secrets.token_hex(8)
"""Tells an open page that the camera has restarted, and so have its counters."""


def now(request: Request) -> Json:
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
        "problems": [*camera.problems, *budget.notes(camera.pace, config.every_s)],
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
    ("GET", "now"): now,
    ("GET", "rows"): labelling.rows,
    ("GET", "accuracy"): labelling.accuracy,
    ("GET", "classes"): labelling.classes,
    ("GET", "gallery"): labelling.gallery,
    ("POST", "label"): labelling.label,
    ("POST", "undo"): undo.undo,
    ("POST", "delete"): labelling.delete,
    ("POST", "keep"): labelling.keep,
    ("POST", "rename-class"): labelling.rename_class,
    ("POST", "delete-class"): labelling.delete_class,
    ("GET", "history"): history.history,
    ("POST", "correct"): history.correct,
    ("POST", "clear-history"): history.clear,
    ("POST", "region"): setup.save_region,
    ("POST", "remove-region"): setup.remove_region,
    ("POST", "delete-question"): setup.delete_question,
    ("POST", "camera"): setup.set_camera,
    ("POST", "broker"): setup.set_broker,
    ("POST", "send-pictures"): setup.send_pictures,
}
