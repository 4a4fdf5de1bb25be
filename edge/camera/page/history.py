"""The routes for the history."""

from dataclasses import replace
from io import BytesIO
from typing import Final

from PIL import Image

from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.page.labelling import chosen_name, labelled, stored
from bitfleet.edge.camera.page.request import VISITS, Json, Request
from bitfleet.edge.camera.sampling import QUALITY, jpeg_of
from bitfleet.edge.camera.visits import Visit
from bitfleet.edge.camera.watching import cut
from bitfleet.protocol.classifier.class_names import simplified

AT_ONCE: Final = 20


def history(request: Request) -> Json:
    """List the newest `count` visits of a question, or only those of the class `seen`."""
    camera = request.camera
    count = request.number("count", str(AT_ONCE))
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


def correct(request: Request) -> Json:
    """Label a visit's picture."""
    camera = request.camera
    if (visit := camera.visits.get(request.number("visit"))) is None or not visit.size:
        raise ValueError("This picture is gone.")
    name = chosen_name(request, visit.question)
    with Image.open(BytesIO(camera.visits.picture(visit))) as picture:
        jpeg = jpeg_of(cut(picture, visit.focus), QUALITY)
    answer = labelled(request, [stored(request, jpeg, visit.question, visit.at)], name)
    set_label(camera, visit.number, answer["name"])
    if answer["undo"]:
        answer["undo"] |= {"visit": str(visit.number), "label": visit.label}
    return answer


def set_label(camera: Camera, number: int, label: str) -> None:
    camera.visits.change(lambda each: replace(each, label=label) if each.number == number else each)


def clear(request: Request) -> Json:
    request.confirmation.require("Delete the history of all questions? This cannot be undone.")
    request.camera.visits.delete(request.camera.visits.newest_first())
    return {"message": "History cleared."}
