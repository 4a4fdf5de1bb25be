"""Run the aggregator as a service: its fleet, with a broker, the HTTP API and the web page."""

import gc
import logging
import re
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from queue import Queue
from threading import Lock
from typing import Any, Final

from fastapi import FastAPI

from bitfleet.aggregator import ports
from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import bulk
from bitfleet.aggregator.config import FLEET, SYSTEM, Config
from bitfleet.aggregator.context import FleetContext, ignore
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health import watching
from bitfleet.aggregator.health.notifications import notifying
from bitfleet.aggregator.members.cards import CardMaker, Cards
from bitfleet.aggregator.members.credentials import disconnect_revoked, guarding, open_keyring, open_logins
from bitfleet.aggregator.server import logs
from bitfleet.aggregator.server.assembly import assemble_fleet, configured_jobs, connect_to_leaves, connect_to_root
from bitfleet.aggregator.server.command_queue import CommandQueue
from bitfleet.aggregator.server.coordinator import Coordinator
from bitfleet.aggregator.server.hold_out import HoldOutFiles, load_hold_out, watching_hold_outs
from bitfleet.aggregator.server.home_assistant import HomeAssistant, earlier_prefixes
from bitfleet.aggregator.server.metrics import Metrics
from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.feed import Feed, watch_changes
from bitfleet.aggregator.storage.state_dir import Endpoint
from bitfleet.aggregator.storage.tables import MAIN, RoundState
from bitfleet.aggregator.transport.beacon import announcing
from bitfleet.aggregator.transport.certificates import Keyring
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, Guard, open_broker
from bitfleet.aggregator.transport.mqtt.connection import Link
from bitfleet.common.entry import importing
from bitfleet.common.threads import call_in_thread
from bitfleet.common.urls import BROKER_PORTS
from bitfleet.protocol.plugins import Kind, Plugin, supervised_by
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.ladder import encode_listing
from bitfleet.protocol.wire.membership import prove_identity
from bitfleet.protocol.wire.signing import SigningKey

SWITCH_S: Final = 0.0005
"""The interpreter's thread switch interval.

The MQTT thread needs several turns per packet. With the default of 5 ms, it received only about 60 packets a second
while the coordinator was busy.
"""
CONNECTING_S: Final = 10.0
"""How long the first connection to the broker may take before it is a problem."""
GARBAGE: Final = 10_000
"""The garbage collector's threshold. At the default of 700, it took a third of the CPU time with 10,000 devices."""

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True)
class Service:
    """A running aggregator: broker and HTTP API are up, `run` does the work."""

    endpoint: Endpoint
    api: ApiContext
    link: Link
    coordinator: Coordinator
    config: Config

    def run(self) -> None:
        sys.setswitchinterval(SWITCH_S)
        gc.freeze()  # startup objects live forever, and rescanning them took 5 % of the CPU time
        gc.set_threshold(GARBAGE)
        self.coordinator.run()

    def stop(self) -> None:
        """Make `run` return soon. Safe to call from any thread or signal handler."""
        self.coordinator.stop()


Listener = Callable[[str, int, RoundState], None]
"""Called with job, round and state after every committed transition."""


@contextmanager
def open_service(  # noqa: PLR0915
    config: Config,
    *,
    on_transition: Listener = ignore,
    on_assembled: Callable[[], object] = ignore,
    card_maker: CardMaker | None = None,
) -> Iterator[Service]:
    """Start an aggregator. Leaving the block stops everything and notifies the devices.

    Args:
        config: what to serve.
        on_transition: called after each round transition.
        on_assembled: called once the fleet exists in its locked folder, before any port is opened.
        card_maker: makes the files for a Raspberry Pi's card, which the web page then offers.

    Raises:
        ConfigError: the hold-out file is not usable, or a new setting names a plug-in that is missing.
        StateDirError: another aggregator runs on the folder, it cannot be made, or its files are from another database.
        StoreError: the database is damaged, unreachable, in use, or from another version.
        SecretError: a key file is damaged.
        JobMismatch: the folder, or the file to start from, belongs to another job.
        AggregatorError: the setting `classes` would move a class that was trained.
        StartError: the file to start from is not usable.
        PortError, BrokerError, ChildError: no broker, or no port for HTTP.
    """
    hold_out_files = {
        name: HoldOutFiles(
            each.holdout, partial(load_hold_out, each.holdout, by_name=each.job.strategy.classes_grow), each.job.network
        )
        for name, each in configured_jobs(config).items()
        if each.holdout
    }
    hold_outs = {name: files.load() for name, files in hold_out_files.items()}
    with ExitStack() as stack:
        stack.enter_context(state_dir.locked(config.state_dir))
        last = state_dir.read_endpoint(config.state_dir)
        fleet = assemble_fleet(config, hold_outs=hold_outs, on_transition=on_transition)
        hold_outs.clear()  # frees the pictures once they are replaced
        store = fleet.store
        stack.callback(store.close)
        on_assembled()
        key = state_dir.server_key(config.state_dir)

        http_port, broker_port = _free_ports(config, last)
        listener = stack.enter_context(
            ports.held(config.http_host, http_port, what=ports.HTTP, change=ports.CHANGE[ports.HTTP])
        )
        keyring = open_keyring(config, fleet)
        broker = stack.enter_context(_guarded_broker(config, fleet, key, keyring, broker_port))

        liveness.start(fleet, own_broker=config.own_broker)
        inbox: Queue[Any] = Queue()
        boot = store.count_start()
        link = Link(
            url=broker,
            topics=fleet.topics,
            shard=fleet.shard,
            key=key,
            boot=boot,
            inbox=inbox,
            clock=time.time,
            context=keyring.client_context() if keyring and config.trusts_fleet else None,
            name=AGGREGATOR if config.trusts_fleet else "",
        )
        prefix = config.home_assistant
        earlier = earlier_prefixes(config.state_dir, config.home_assistant)
        home = HomeAssistant(prefix, fleet, link.announce, link.broadcast, earlier) if prefix or earlier else None
        commands = CommandQueue(inbox)
        feed = Feed(boot)
        watch_changes(store, feed.tell)
        watch_changes(
            store, partial(logs.change, last_rounds={name: each.job.last_round for name, each in fleet.jobs.items()})
        )
        metrics = Metrics(
            fleet,
            connected=lambda: link.connected,
            waiting=lambda: coordinator.waiting,
            lag_s=lambda: coordinator.lag_s,
            longest_turn_s=lambda: coordinator.longest_turn_s,
        )
        fleet.broadcast = link.broadcast
        fleet.timed = metrics.timed
        fleet.has_background = True
        api = ApiContext(
            context=fleet.jobs[MAIN],
            submit=commands.submit,
            connected=lambda: link.connected,
            admin_token=state_dir.admin_token(config.state_dir),
            broker_for=broker_address(config, broker),
            broker_trust=FLEET if config.trusts_fleet else SYSTEM,
            loopback_only=config.loopback_only,
            feed=feed,
            registry=metrics.registry,
            prove_identity=partial(prove_identity, key),
            sign_listing=partial(encode_listing, key),
            cards=Cards(card_maker, config.advertise_http) if card_maker else None,
        )
        on_connected = home.everything if home else ignore
        coordinator = Coordinator(fleet, link, commands, on_connected, resume=partial(bulk.resume, api))
        fleet.wake = coordinator.wake
        if home:
            watch_changes(store, home.tell)
            link.watch_retained(home.states_topic, home.on_retained)
            stack.enter_context(home.running())
        connected_by_s = time.monotonic() + CONNECTING_S
        fleet.broker_is_down = lambda: not link.connected and time.monotonic() > connected_by_s
        link.start()
        stack.callback(link.stop)
        stack.enter_context(_other_aggregators(config, fleet, commands, key, http_port))
        stack.enter_context(watching(fleet))
        stack.enter_context(watching_hold_outs(fleet, hold_out_files, commands.submit))
        stack.enter_context(supervised_by(call_with_limit))
        stack.enter_context(notifying(fleet, config.notify, config.state_dir))
        app = build_app(api)
        if config.page:
            add_page(app, api)
        http = stack.enter_context(serve_http(app, config.http_host, http_port, keyring, listener))
        if config.announce and not config.loopback_only:
            stack.enter_context(announcing(key, "https" if keyring else "http", listener.getsockname()[0], http_port))
        endpoint = Endpoint(http, str(broker), key.public.raw.hex())
        state_dir.write_endpoint(config.state_dir, endpoint)
        _warn_of_openness(config)
        yield Service(endpoint, api, link, coordinator, config)


@contextmanager
def _guarded_broker(
    config: Config, fleet: FleetContext, key: SigningKey, keyring: Keyring | None, port: int
) -> Iterator[BrokerUrl]:
    """Provide the broker. Our own asks for certificates or, without TLS, for logins."""
    folder = config.state_dir / "broker"
    if config.own_broker and not keyring:
        fleet.logins = open_logins(fleet, folder, key)
    with ExitStack() as stack:
        broker = stack.enter_context(
            open_broker(
                config.broker,
                host=config.broker_host,
                port=port,
                folder=folder,
                report=lambda sentence: log.warning("broker: %s", sentence),
                guard=Guard(keyring, fleet.topics.root) if keyring else fleet.logins,
            )
        )
        if keyring:
            stack.enter_context(guarding(keyring, fleet, broker, evicts=config.trusts_fleet))
        elif fleet.logins:
            fleet.disconnect = partial(disconnect_revoked, fleet.logins, broker)
        yield broker


@contextmanager
def _other_aggregators(
    config: Config, fleet: FleetContext, commands: CommandQueue, key: SigningKey, http_port: int
) -> Iterator[None]:
    """Run the connection to the root aggregator (on a leaf) or to the leaves (on a root)."""
    if config.root:
        connect_to_root(
            fleet,
            Exchange(config.root),
            commands.submit,
            name=config.leaf,
            key=key.public.raw,
            url=config.advertise_http,
            http_port=http_port,
        )
    if config.leaves:
        connect_to_leaves(fleet, Exchange(config.leaves), commands.submit, key)
    fleet.peers.start()
    try:
        yield
    finally:
        fleet.peers.stop()


def _free_ports(config: Config, last: Endpoint | None) -> tuple[int, int]:
    """Choose the HTTP and broker ports. Raises a PortError that lists those in use."""
    http_port = state_dir.lasting_port(config.http_host, config.http_port, last.http if last else "")
    usual_port = BROKER_PORTS["mqtts" if config.guarded else "mqtt"]
    broker_port = usual_port if config.broker_port is None else config.broker_port
    wanted = {ports.HTTP: (config.http_host, http_port)}
    if config.own_broker:
        last_url = last.broker if last else ""
        broker_port = state_dir.lasting_port(config.broker_host, broker_port, last_url, other_than=http_port)
        wanted[ports.BROKER] = config.broker_host, broker_port
    ports.claim_all(wanted)
    return http_port, broker_port


def add_page(app: FastAPI, api: ApiContext) -> None:
    with importing():
        from bitfleet.aggregator.dashboard.app import install  # noqa: PLC0415 (only the page needs Jinja)

    install(app, api)


def broker_address(config: Config, broker: BrokerUrl) -> Callable[[str], str]:
    """Return a function that maps the host a device used for the HTTP API to the broker URL for that device.

    If our own broker listens on all addresses, or `advertise_broker` has the host 0.0.0.0, the device uses the same
    host for both.
    """

    def address(seen_host: str) -> str:
        if config.advertise_broker:
            host = f"[{seen_host}]" if ":" in seen_host else seen_host
            return re.sub(r"(?<=[/@])0\.0\.0\.0(?=(:\d+)?/?$)", lambda _: host, config.advertise_broker)
        if config.own_broker and config.broker_host in ports.EVERY_ADDRESS:
            return str(BrokerUrl(seen_host, broker.port, broker.tls))
        return str(broker) if config.own_broker else config.broker

    return address


def _warn_of_openness(config: Config) -> None:
    if not config.own_broker and BrokerUrl.parse(config.broker).username and not config.advertise_broker:
        log.warning("devices share the aggregator's broker login: set advertise_broker to give them their own")
    child = config.own_broker
    if not config.guarded and not config.loopback_only:
        log.warning("HTTP listens on %s without TLS: tokens and models can be read in transit", config.http_host)
    if child and config.broker_host not in ports.LOOPBACK and not config.guarded:
        log.warning(
            "the broker listens on %s without TLS: logins and updates can be read in transit", config.broker_host
        )
    if child and config.broker_host in ports.LOOPBACK and not config.loopback_only:
        log.warning("HTTP listens on %s, but the broker only on this machine: set broker_host", config.http_host)


# --- time limits for calls to plug-ins ---
# Python cannot stop a call, so each runs in a thread that can be left behind. Until that call returns, further calls to
# its plug-in fail immediately. A plug-in is never called by two threads at once.

PLUGIN_LIMITS_S: Final = {Kind.CODEC: 15.0, Kind.BIT_POLICY: 15.0, Kind.MERGE_RULE: 45.0}
"""The coordinator waits for a codec or a policy, and a command waits 30 s for it. New labels wait for a rule."""
S_PER_VALUE: Final = 3e-6
"""Extra time for large arrays: 100 s to merge three updates of a ResNet18."""

_TURNS: Final = defaultdict[tuple[Kind, str], Lock](Lock)


def call_with_limit(plugin: Plugin, method: str, values: int, run: Callable[[], Any]) -> Any:
    """Return the result of `run`. Raises PluginError if it fails, or if it or an earlier call is overdue."""
    limit_s = PLUGIN_LIMITS_S[plugin.kind] + S_PER_VALUE * values

    def end_hang(_: object) -> None:
        plugin.hang = ""

    with _TURNS[plugin.kind, plugin.name]:
        if hang := plugin.hang:
            raise plugin.error(hang)
        result = call_in_thread(plugin.name, run)
        if not wait([result], limit_s).done:
            hang = plugin.hang = f"{method} has not returned within {limit_s:.0f} s"
            result.add_done_callback(end_hang)
            raise plugin.error(hang)
    return result.result()
