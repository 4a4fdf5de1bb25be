"""Requests join tokens from the aggregator's API, for users who flash cards on another machine.

Like `bitfleet-aggregator`, it reads BITFLEET_URL, BITFLEET_TOKEN (an operator's or administrator's token) and
BITFLEET_CA (the aggregator's `tls/ca.crt`).
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Self

import urllib3

from flash import FlashError
from protocol.cli.urls import is_loopback
from protocol.wire.token_kinds import is_join_token

TIMEOUT_S = 30.0


@dataclass(frozen=True)
class Fleet:
    """An aggregator, the operator's token, and the certificate to trust (empty: the system's)."""

    url: str
    token: str = ""
    authority: str = ""

    @classmethod
    def of(cls, url: str, environment: Mapping[str, str]) -> Self:
        """The aggregator at `url`, or the one that the environment names."""
        url = (url or environment.get("BITFLEET_URL", "")).rstrip("/")
        if not url:
            raise FlashError("no aggregator: give its address as devices see it, --aggregator https://10.0.0.2:8700")
        token = environment.get("BITFLEET_TOKEN", "")
        return cls(url, "" if is_join_token(token) else token, environment.get("BITFLEET_CA", ""))

    def check_reachable(self) -> None:
        """Reject a loopback address, which would point the board at itself."""
        with suppress(ValueError):  # the boot file reports a malformed URL
            if is_loopback(self.url):
                raise FlashError(
                    f"on the board, {self.url} is the board itself. Start the aggregator with --host 0.0.0.0"
                    " --broker-host 0.0.0.0 and give its network address ('hostname -I' shows it)."
                    " If the aggregator runs on the board, add --allow-loopback"
                )

    def join_token(self, *, days: float, group: str, note: str) -> str:
        """Request a token for one device."""
        if not self.token:
            raise FlashError(f"aggregator {self.url} needs an operator's token to add devices: set BITFLEET_TOKEN")
        body = {"uses": 1, "ttl_s": days * 86_400, "group": group, "note": note}
        trusted: dict[str, Any] = {"ca_certs": self.authority} if self.authority else {}
        try:
            with urllib3.PoolManager(timeout=TIMEOUT_S, retries=False, **trusted) as http:
                headers = {"Authorization": f"Bearer {self.token}"}
                answer = http.request("POST", f"{self.url}/api/v1/tokens", json=body, headers=headers)
            said = json.loads(answer.data)
            if answer.status == 201:
                return str(said["token"])
        except (urllib3.exceptions.HTTPError, OSError, ValueError) as error:
            raise FlashError(f"aggregator {self.url}: {error}; is BITFLEET_CA its tls/ca.crt?") from error
        advice = "; is BITFLEET_TOKEN right?" if answer.status in {401, 403} else ""
        raise FlashError(f"aggregator {self.url}: {said.get('detail', answer.status)}{advice}")
