"""The owner's changes to classes and questions. They reach the pictures, the history and the fleet's classes alike.

Call these in the camera's thread (`Camera.do`), so that no picture is kept for a question that is gone. All raise
ValueError with a message for the owner, or OSError. A change that would delete or merge something raises `Unconfirmed`
first, until the owner has confirmed what it would do.
"""

from dataclasses import asdict, dataclass, replace

from bitfleet.common.number_formats import plural
from bitfleet.edge.camera.camera import Camera
from bitfleet.edge.camera.library import Picture, class_name
from bitfleet.edge.camera.visits import Visit
from bitfleet.edge.settings.camera import Region
from bitfleet.protocol.classifier.class_names import quoted, simplified, spelled_as


class Unconfirmed(ValueError):
    """Nothing was changed. The message is a question, and the request is repeated with `subject` to answer yes."""

    def __init__(self, question: str, subject: str) -> None:
        super().__init__(question)
        self.subject = subject


@dataclass(frozen=True, slots=True)
class Confirmation:
    """What the owner has confirmed. If another browser changes the consequences meanwhile, the owner is asked again."""

    subject: str = ""

    def require(self, question: str, subject: str = "") -> None:
        """Raise Unconfirmed unless this was confirmed. Give a `subject` if the wording changes from frame to frame."""
        subject = subject or question
        if subject != self.subject:
            raise Unconfirmed(question, subject)


def pictures_of(camera: Camera, question: str) -> dict[str, list[Picture]]:
    """Group a question's labelled pictures by class. One that the fleet has removed keeps its folder's name."""
    known = camera.learner.of(question)
    found = dict[str, list[Picture]]()
    for picture in camera.learner.library.labelled(question):
        found.setdefault(known.names.title(picture.answer) or picture.answer, []).append(picture)
    return {name: [] for name in known.names.outputs if name} | found


def rename_class(camera: Camera, question: str, old: str, new: str, confirmation: Confirmation) -> str:
    """Rename a class, merge it into the class `new`, or delete it if that is empty. Returns the name as it is used."""
    learner = camera.learner
    classes = pictures_of(camera, question)
    key = simplified(question)
    if old not in classes:
        raise ValueError(f"There is no class {quoted(old)} any more.")
    names = [each.name for each in classes[old]]
    described = f"{quoted(old)} and its {plural(len(names), 'picture')}"
    if not new:
        confirmation.require(f"Delete {described}? This cannot be undone.")
    elif existing := spelled_as(new, [name for name in classes if name != old]):
        confirmation.require(f"Merge {described} into {quoted(existing)}? This cannot be undone.")
        new = existing
    else:
        new = class_name(new)
    if old in learner.of(question).names.outputs:
        learner.corrections.add(key, old, new)
    if new:
        waiting = learner.library.label(names, "") if spelled_as(new, [old]) else None  # a new spelling
        learner.library.label(waiting.values() if waiting else names, new)
    else:
        learner.library.delete(names)

    def renamed(visit: Visit) -> Visit:
        changed = {field: new for field in ("seen", "label") if getattr(visit, field) == old}
        return replace(visit, **changed) if simplified(visit.question) == key else visit  # type: ignore[arg-type]

    camera.visits.delete([each for each in camera.visits.newest_first() if not new and renamed(each) != each])
    camera.visits.change(renamed)
    learner.refresh()
    return new


def save_region(camera: Camera, old: str | None, name: str, region: Region, confirmation: Confirmation) -> None:
    """Add a region, or replace the one named `old`.

    If only that one asked its question, the pictures follow it to a new question, but never to an existing one.
    A camera's first question replaces its whole picture, unless that has labels.
    """
    regions = camera.choices.config.regions
    library = camera.learner.library
    if regions.get(name) == region and (old is None or old not in regions):
        return  # a repeated request
    if old is not None and old not in regions:
        raise ValueError(f"There is no region {quoted(old)} any more.")
    if region.camera not in camera.choices.config.cameras:
        raise ValueError(f"There is no camera {quoted(region.camera)} any more.")
    is_first = old is None and regions.get(region.camera) == Region(camera=region.camera) and not library.labelled("")
    old = region.camera if is_first else old
    if simplified(name) in {simplified(each) for each in regions if each != old}:
        raise ValueError(f"There is already a region {quoted(name)}. Give this one another name.")
    changed = dict((name, region) if key == old else (key, each) for key, each in regions.items()) | {name: region}
    is_asked = simplified(region.question) in {simplified(each.question) for each in regions.values()}
    is_existing = is_asked or bool(library.labelled(region.question))
    before = "" if old is None else regions[old].question
    after = replace(camera.choices.config, region=changed).regions
    is_still_asked = simplified(before) in {simplified(each.question) for each in after.values()}
    is_renamed = old is not None and not is_still_asked and (is_first or not is_existing)
    shows_another_area = old is not None and replace(regions[old], question=region.question) != region
    unfit = library.waiting(before) if is_first and is_renamed and shows_another_area else []
    labelled = library.labelled(before) if is_renamed or simplified(before) == simplified(region.question) else []
    if unfit:
        confirmation.require(
            f"Delete the {plural(len(unfit), 'unlabelled picture')} of the whole view? This question needs new ones.",
            subject="delete the unlabelled pictures",
        )
    elif labelled and shows_another_area:
        confirmation.require(
            f"This question has {plural(len(labelled), 'labelled picture')} of the area as it was. Predictions may be"
            " wrong until you label new ones. Change the area?"
        )
    choose_regions(camera, changed)
    if is_renamed:
        library.delete(each.name for each in unfit)
        _rename_question(camera, before, region.question)


def _rename_question(camera: Camera, before: str, question: str) -> None:
    library = camera.learner.library
    for answer in {each.answer for each in library.all(before)}:
        library.label([each.name for each in library.all(before) if each.answer == answer], answer, question)
    camera.visits.change(lambda each: replace(each, question=question) if each.question == before else each)
    camera.learner.refresh()


def delete_question(camera: Camera, question: str, confirmation: Confirmation) -> int:
    """Delete a question's regions, pictures and history. Returns how many pictures it had."""
    key = simplified(question)
    regions = camera.choices.config.regions
    library = camera.learner.library
    labelled = plural(len(library.labelled(question)), "labelled picture")
    confirmation.require(
        f"Delete {quoted(question) if question else 'the unnamed question'} with its regions, its history, its"
        f" {labelled} and all unlabelled ones? This cannot be undone."
    )
    choose_regions(camera, {name: each for name, each in regions.items() if simplified(each.question) != key})
    camera.visits.delete([each for each in camera.visits.newest_first() if simplified(each.question) == key])
    deleted = library.delete(each.name for each in library.all(question))
    camera.learner.history(question).clear()
    camera.learner.refresh()
    return deleted


def choose_regions(camera: Camera, regions: dict[str, Region]) -> None:
    camera.choose("region", {name: asdict(region) for name, region in regions.items()})
