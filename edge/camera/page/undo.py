"""Takes back a label. A picture that was moved or deleted since is left alone, because somebody has decided that."""

from collections import defaultdict

from bitfleet.common.number_formats import plural
from bitfleet.edge.camera.page.history import set_label
from bitfleet.edge.camera.page.request import Json, Request, name_in
from bitfleet.protocol.classifier.class_names import quoted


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
        set_label(request.camera, request.number("visit"), request.text("label"))
    message = f"Undone: {', and '.join(done)}." if done else "Nothing was undone."
    skipped = len(labels) - sum(counts.values())
    if skipped:
        message += f" {plural(skipped, 'picture')} had been moved or deleted since, or the class was renamed."
    return {"message": message, "is_complete": not skipped}


def _described(label: str, count: int) -> str:
    pictures = plural(count, "picture")
    return f"moved {pictures} back to {quoted(label)}" if label else f"removed the label of {pictures}"
