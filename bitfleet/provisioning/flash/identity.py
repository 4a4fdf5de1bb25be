"""What a new board needs to join: the aggregator's address as it sees it, a token, and the key to its camera's page.

Like the other commands, this finds an aggregator on this machine. For another, it reads BITFLEET_URL, BITFLEET_TOKEN
(an operator's or administrator's token) and BITFLEET_CA (the aggregator's `tls/ca.crt`).
"""

import os
import platform
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import urlsplit

from bitfleet.aggregator.api.client import ClientError, find
from bitfleet.aggregator.commands.invitation import url_for_devices
from bitfleet.aggregator.storage.state_dir import RELEASE_KEY_FILE, likely_state_dir, read_endpoint
from bitfleet.aggregator.transport.beacon import interfaces
from bitfleet.common.urls import is_loopback
from bitfleet.edge.camera.page.access import address_of
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.provisioning.flash import FlashError

INNER_NETWORK: Final = ip_network("172.16.0.0/12")
"""WSL 2 and Docker take their addresses from here, behind a NAT, unless they share the computer's network."""
IN_DOCKER: Final = Path("/.dockerenv")


@dataclass(frozen=True)
class Fleet:
    """An aggregator's address for boards, its address from here, and the variables that say how to sign in."""

    url: str
    from_here: str
    environment: Mapping[str, str]

    @classmethod
    def of(cls, url: str, environment: Mapping[str, str]) -> Self:
        """The aggregator at `url`, or else the one that the environment names, or else this machine's."""
        if url := (url or environment.get("BITFLEET_URL", "")).rstrip("/"):
            return cls(url, url, environment)
        if endpoint := read_endpoint(_state(environment)):
            return cls(url_for_devices(endpoint.http), endpoint.http, environment)
        raise FlashError("no aggregator: give its address as devices see it, --aggregator https://10.0.0.2:8700")

    def check_reachable(self) -> None:
        """Reject a loopback address, which would point the board at itself, and one that only Windows can reach."""
        with suppress(ValueError):  # the boot file reports a malformed URL
            if is_loopback(self.url):
                raise FlashError(
                    f"on the board, {self.url} is the board itself. Start the aggregator with --lan, or give its"
                    " network address. If the aggregator runs on the board, add --allow-loopback"
                )
            is_derived = self.url != self.from_here
            if is_derived and _is_wsl() and _is_inner(self.url):
                raise FlashError(
                    f"boards cannot reach {self.url}, which is inside WSL. Set networkingMode=mirrored in .wslconfig,"
                    " or forward the aggregator's ports and give the address of Windows as --aggregator"
                )

    def join_token(self, *, days: float, group: str, note: str) -> str:
        """Request a token for one device."""
        try:
            server = find(self.from_here, _state(self.environment), self.environment)
            return server.join_token(ttl_s=days * 86_400, group=group, note=note)
        except ClientError as error:
            raise FlashError(
                f"no join token: {error}. On another machine than the aggregator's, give --token, or set BITFLEET_TOKEN"
                " to an operator's token and BITFLEET_CA to the aggregator's tls/ca.crt"
            ) from error


def stored_release_key(environment: Mapping[str, str]) -> Path | None:
    """Return the public key that the web page of this machine's aggregator puts on cards."""
    path = _state(environment) / RELEASE_KEY_FILE
    return path if os.access(path, os.R_OK) else None


def is_isolated(url: str) -> bool:
    """Whether this is the address of WSL or of a container, which only the computer around them can reach."""
    is_own = any(str(each.ip) == urlsplit(url).hostname for each in interfaces())
    return is_own and (_is_wsl() or IN_DOCKER.exists()) and _is_inner(url)


def _is_inner(url: str) -> bool:
    return ip_address(urlsplit(url).hostname or "") in INNER_NETWORK


def _is_wsl() -> bool:
    return "microsoft" in platform.release().lower()


def _state(environment: Mapping[str, str]) -> Path:
    return Path(environment.get("BITFLEET_STATE") or likely_state_dir())


# --- A board with a camera ---
# A card has only the digest of the key to its page.

ALL_ADDRESSES: Final = "0.0.0.0"  # noqa: S104 (the owner opens the page on a phone)


def camera_settings(key_digest: str, own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table `camera`, added to the owner's."""
    return {"page_host": ALL_ADDRESSES, **own, "page_key_sha256": key_digest}


def camera_link(table: Mapping[str, Any], device: str, key: str) -> str:
    return f"{address_of(CameraConfig.parse(table), device)}#{key}"
