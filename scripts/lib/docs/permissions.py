"""The tables of permissions, from the code that grants the rights."""

from typing import Final

from bitfleet.aggregator.roles import ANONYMOUS, GIVEN, LEAST, Actor, Role
from bitfleet.protocol.wire.topics import DEVICE_RIGHTS
from docs.markdown import table

DEVICES: Final = ("member", "pending device", "revoked device")
"""The states of a device, which never has a user's token."""
WHO: Final = ("nobody", *(role.value for role in GIVEN), *DEVICES)


def may_request(who: str, route: str) -> bool:
    """Whether a role or kind of device may use an API route. `route` is the name of its function."""
    needed = LEAST[route]
    if route == "join":
        return who in {"member", "pending device"}
    if needed is Role.DEVICE:
        return True  # a blob is for every device that knows its digest
    actor = Actor(who, Role(who)) if who in set(GIVEN) else ANONYMOUS
    return actor.may(needed)


def parts(_page: str) -> dict[str, str]:
    topics: dict[str, list[str]] = {}
    for right in DEVICE_RIGHTS:
        topics.setdefault(right.act.value, []).append(f"`{right.filter('', 'ID').removeprefix('/')}`")
    rows = ([act, ", ".join(filters)] for act, filters in topics.items())
    return {"mqtt": table(["a device may", "topics below `bitfleet/v1/FLEET`"], rows)}
