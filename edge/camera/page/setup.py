"""The routes for questions, regions, cameras and the broker."""

from dataclasses import asdict
from functools import partial
from typing import Any

from bitfleet.common.number_formats import plural
from bitfleet.common.urls import without_login
from bitfleet.edge.camera import editing
from bitfleet.edge.camera.page.request import Json, Request
from bitfleet.edge.settings.camera import NAMED, broker, regions
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.protocol.classifier.class_names import quoted


def _choose(request: Request, key: str, value: Any) -> None:
    request.camera.do(partial(request.camera.choose, key, value))


def save_region(request: Request) -> Json:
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


def remove_region(request: Request) -> Json:
    name = request.text("name")
    regions = request.camera.choices.config.regions
    if name not in regions:
        raise ValueError(f"There is no region {quoted(name)} any more.")
    request.confirmation.require(f"Remove the region {quoted(name)} and its box? Its pictures are kept.")
    _choose(request, "region", {key: asdict(each) for key, each in regions.items() if key != name})
    return {"message": "Region removed. Its labelled pictures are kept."}


def delete_question(request: Request) -> Json:
    question = request.text("question")
    deleted = request.camera.do(partial(editing.delete_question, request.camera, question, request.confirmation))
    return {"message": f"Deleted the question and {plural(deleted, 'picture')}."}


def set_camera(request: Request) -> Json:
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


def set_broker(request: Request) -> Json:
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


def send_pictures(request: Request) -> Json:
    _choose(request, "mqtt_pictures", request.body.get("on"))
    return {"message": "The broker gets a picture of each visit." if request.body["on"] else "No pictures are sent."}
