"""A real fleet whose agents reach their aggregator through counting relays."""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import urlsplit

from bench.traffic_kinds import Traffic
from bench.traffic_relay import Http, Mqtt, Relay, Tally, by_kind
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.tasks import TaskKind, is_tuning, kind_of
from bitfleet.simulation.local.photo_fleet import PhotoFleet
from bitfleet.simulation.local.processes import NOTHING, Child

UNREACHABLE_MS: Final = 0.01
"""No rung meets this latency limit, so the device runs the fastest one on any machine."""


class CountedFleet(PhotoFleet):
    """Counts each device's bytes."""

    def __init__(self, folder: Path, job: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
        super().__init__(folder, lambda _: None, job, settings)
        self._tallies = dict[str, Tally]()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            broker = stack.enter_context(Relay(lambda: Mqtt(self._tallies)))
            self.settings = {**self.settings, "advertise_broker": f"mqtt://{broker.address}"}
            super().__enter__()
            self._relays = stack.pop_all()
        broker.target = self._port("broker")
        return self

    def __exit__(self, *_: object) -> None:
        with self._relays:
            super().__exit__()

    def start_agent(self, name: str, environment: Mapping[str, str] = NOTHING, **settings: Any) -> Child:
        tally = self._tallies[name] = Tally()
        relay = self._relays.enter_context(Relay(lambda: Http(tally), self._port("http")))
        return super().start_agent(name, environment, aggregator=f"http://{relay.address}", **settings)

    def traffic(self) -> dict[str, Traffic]:
        """Return each device's bytes so far."""
        return by_kind(self._tallies, self._server_key())

    def trainings(self, name: str) -> list[Offer]:
        """List a device's offers of fine-tuning."""
        offers = self._tallies[name].offers(self._server_key())
        return list({each.task: each for each in offers if isinstance(each, Offer) and is_tuning(each)}.values())

    def first_sums_bytes(self, name: str) -> int:
        tally = self._tallies[name]
        tasks = (each for each in tally.offers(self._server_key()) if isinstance(each, Offer))
        return next(tally.sent[each.task] for each in tasks if kind_of(each) is TaskKind.SUM)

    def _port(self, of: str) -> int:
        return urlsplit(json.loads((self.state / "endpoint.json").read_text())[of]).port or 0

    def _server_key(self) -> VerifyKey:
        membership = json.loads((self.folder / min(self.agents) / "membership.json").read_text())
        return VerifyKey(bytes.fromhex(membership["server_key"]))
