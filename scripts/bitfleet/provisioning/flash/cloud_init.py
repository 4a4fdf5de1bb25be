"""Reads the cloud-init files of a card, which Raspberry Pi Imager or its owner may have written."""

from collections.abc import Mapping
from typing import Any

import yaml

from bitfleet.common.text_files import NotText, text_of
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.boot_partition import BootPartition
from bitfleet.provisioning.flash.login import added_logins


def read(boot: BootPartition, name: str) -> dict[str, Any]:
    """Return a file's settings. Those of a stock image are only comments. Raises FlashError."""
    try:
        found = yaml.safe_load(text_of(boot.read(name))) if name in boot.names() else None
    except (NotText, yaml.YAMLError) as error:  # its message would quote the file, which has passwords
        raise FlashError(f"the card's {name} is not valid YAML: correct it, or write the card again") from error
    if not isinstance(found, dict | None):
        raise FlashError(f"the card's {name} has no cloud-init settings: expected keys and values")
    return found or {}


def has_wifi(boot: BootPartition) -> bool:
    found = read(boot, "network-config")
    network = found.get("network", found)
    return isinstance(network, dict) and bool(network.get("wifis"))


def has_login(user_data: Mapping[str, Any]) -> bool:
    """Whether `user_data` sets up a login. The default user alone has neither password nor key."""
    names_users = user_data.get("users") not in (None, [], ["default"])
    has_settings = any(user_data.get(key) for key in ("user", "ssh_authorized_keys", "password"))
    return names_users or has_settings or bool(added_logins(user_data))
