"""The settings of a board with a camera, and the link to its page. A card has only the digest of the link's key."""

from collections.abc import Mapping
from typing import Any, Final

from bitfleet.edge.camera.page.address import address_of
from bitfleet.edge.settings.camera import CameraConfig

ALL_ADDRESSES: Final = "0.0.0.0"  # noqa: S104 (the owner opens the page on a phone)


def settings(key_digest: str, own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table `camera`, added to the owner's."""
    return {"page_host": ALL_ADDRESSES, **own, "page_key_sha256": key_digest}


def link(table: Mapping[str, Any], device: str, key: str) -> str:
    return f"{address_of(CameraConfig.parse(table), device)}#{key}"
