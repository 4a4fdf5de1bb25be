"""The camera's topics, and its entities as Home Assistant's discovery describes them.

See https://www.home-assistant.io/integrations/mqtt/#mqtt-discovery. Topics follow a region's name. Unique IDs follow
its first name, so that entities keep their IDs.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from bitfleet.edge.camera.outputs.states import State, Subject
from bitfleet.protocol.classifier.class_names import simplified
from bitfleet.protocol.classifier.confidence import UNKNOWN

EXPIRY_S: Final = 45
_TAKEN: Final = {"None": "none", "unavailable": "unavailable (class)"}
"""Home Assistant takes these states for a missing value."""

Entities = dict[str, dict[str, Any]]


def identifier(name: str) -> str:
    """Return a form of any name that is safe in topics and templates, and differs for different names."""
    name = simplified(name)
    plain = re.sub(r"[^a-z0-9]+", "_", name).strip("_")
    return plain if plain == name.replace(" ", "_") else f"{plain}_{sha256(name.encode()).hexdigest()[:6]}"


@dataclass(frozen=True, slots=True)
class Topics:
    """The topics of one device."""

    prefix: str
    device: str

    @property
    def name(self) -> str:
        return f"bitfleet-camera-{self.device}"

    @property
    def config(self) -> str:
        return f"{self.prefix}/device/{self.name}/config"

    @property
    def status(self) -> str:
        """Home Assistant announces its start here."""
        return f"{self.prefix}/status"

    def own(self, kind: str, region: str = "") -> str:
        return f"bitfleet-camera/{self.device}/{kind}/{identifier(region)}".removesuffix("/")


def seen_message(state: State) -> dict[str, Any]:
    assert state.seen is not None
    key = identifier(state.subject.names.original(state.seen))
    return state.as_json() | {"id": key, "state": _TAKEN.get(state.seen, state.seen)}


def visit_message(state: State) -> dict[str, Any]:
    return {"event_type": seen_message(state)["state"]} | state.as_json()


def entities_of(topics: Topics, subjects: Iterable[Subject], *, has_pictures: bool, sleep_s: float = 0.0) -> Entities:
    """Describe the regions whose questions have classes. The answers of a camera that sleeps outlast one lost wake."""
    found = {}
    for subject in subjects:
        for kind, entity in _entities(topics, subject, EXPIRY_S + round(2 * sleep_s)).items():
            key = f"{identifier(subject.region_id)}-{kind}"
            name = f"{subject.region} {entity['name']}".strip()
            if subject.classes and (has_pictures or kind != "picture"):
                found[key] = entity | {"name": name, "unique_id": f"{topics.name}-{key}"}
    return found


def _entities(topics: Topics, subject: Subject, expiry_s: int) -> Entities:
    seen = {"state_topic": topics.own("seen", subject.region), "expire_after": expiry_s}
    types = list(dict.fromkeys(_TAKEN.get(name, name) for name in (*subject.classes, UNKNOWN)))
    found: Entities = {
        "seen": {"platform": "sensor", "name": "seen", "value_template": "{{ value_json.state }}", **seen},
        "visit": {
            "platform": "event",
            "name": "visit",
            "state_topic": topics.own("visit", subject.region),
            "event_types": types,
        },
        "picture": {
            "platform": "image",
            "name": "picture",
            "image_topic": topics.own("picture", subject.region),
            "content_type": "image/jpeg",
        },
    }
    for name in subject.classes:
        key = identifier(subject.names.original(name))
        template = f"{{{{ 'ON' if value_json.id == '{key}' else 'OFF' }}}}"
        found[f"is-{key}"] = {"platform": "binary_sensor", "name": name, "value_template": template, **seen}
    return found
