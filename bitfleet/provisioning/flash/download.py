"""The files that the web page offers for a card that Raspberry Pi Imager has written.

The page cannot read the card, so none of them replaces a file there. Our instructions are in `vendor-data`, which
cloud-init reads beside Imager's `user-data`. Where both have a key, Imager's wins. Since that is so for `bootcmd`, a
boot hook starts the installer.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any, Final
from zipfile import ZipFile

from bitfleet.aggregator.members.cards import Order, Pictures, ReleaseKey
from bitfleet.edge.camera.page.access import digest_of, new_key
from bitfleet.edge.system.first_boot import NAME, BootFile
from bitfleet.errors import as_error
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning.flash import agent_package, identity, pi_os
from bitfleet.provisioning.flash.identity import is_isolated
from bitfleet.provisioning.flash.time_zones import checked_zone
from bitfleet.provisioning.package import debian
from bitfleet.provisioning.package.bundle import private_text, read_public

PACKAGE: Final = "bitfleet-edge.deb"
"""The same for all versions, so that a second download replaces the first."""
FOLDER: Final = "pictures"


@dataclass(frozen=True)
class Downloads:
    """The aggregator's `CardMaker`. `given` is what --package names: nothing, a file or a release's folder."""

    given: Sequence[Path] = ()

    def package(self, on_step: Callable[[str], object]) -> Path:
        with as_error():
            return agent_package.obtain(self.given, on_step)[0]

    def has_release_key(self, package: Path) -> bool:
        return debian.has_release_key(package)

    def release_key(self, stored: Path) -> ReleaseKey:
        if stored.exists():
            with as_error():
                return ReleaseKey(read_public(stored).raw.hex())
        key = SigningKey.generate()
        return ReleaseKey(key.public.raw.hex(), private_text(key))

    def is_isolated(self, url: str) -> bool:
        return is_isolated(url)

    def camera_link(self, device: str) -> tuple[str, str]:
        key = new_key()
        digest = digest_of(key)
        return identity.camera_link(identity.camera_settings(digest, {}), device, key), digest

    def check(self, order: Order) -> None:
        with as_error():
            _boot_file(order, "unused")
            _vendor_data(order)

    def archive(self, order: Order, token: str, package: Path) -> bytes:
        buffer = BytesIO()
        with as_error(), ZipFile(buffer, "w") as opened:
            opened.writestr(NAME, _boot_file(order, token).dump())
            opened.writestr("vendor-data", _vendor_data(order))
            for name, content in pi_os.installer_files({PACKAGE: package}, order.release_key).items():
                opened.writestr(name, content)
            if order.pictures is Pictures.FOLDER:
                opened.writestr(f"{FOLDER}/", b"")
        return buffer.getvalue()


def _boot_file(order: Order, token: str) -> BootFile:
    settings: dict[str, Any] = {}
    if order.pictures is Pictures.FOLDER:
        settings["data"] = f"{pi_os.BOARD_FOLDER}/{FOLDER}"
    elif order.pictures is Pictures.CAMERA:
        settings["camera"] = identity.camera_settings(order.camera_key, {})
    return BootFile(order.aggregator, token, order.device, settings)


def _vendor_data(order: Order) -> bytes:
    defaults = {
        "hostname": order.device,
        "manage_etc_hosts": True,
        "timezone": checked_zone(order.time_zone),
    }
    parts = [
        {"type": "text/cloud-config", "content": pi_os.cloud_config(defaults).decode()},
        {"type": "text/cloud-boothook", "filename": "bitfleet", "content": f"#!/bin/sh\n{pi_os.AT_EVERY_BOOT}\n"},
    ]
    return f"#cloud-config-archive\n{json.dumps(parts, indent=1)}\n".encode()
