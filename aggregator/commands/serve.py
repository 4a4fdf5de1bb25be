"""Runs the service with the options of `bitfleet serve`, and tests its notification settings."""

import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import typer

from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.common.entry import importing
from bitfleet.common.installation import installed_version
from bitfleet.common.spelling import NETWORKS, spell
from bitfleet.common.terminal import say

if TYPE_CHECKING:
    from bitfleet.aggregator.members.cards import CardMaker
    from bitfleet.aggregator.server.service import Service

ConfigOption = Annotated[Path | None, typer.Option(help="TOML file with settings; see docs/reference/settings.md.")]


@dataclass(frozen=True, kw_only=True)
class ServiceOptions:
    """Options that override the settings of the same names."""

    PANEL: ClassVar = "Service"

    state_dir: Annotated[
        Path | None,
        typer.Option(
            "--state",
            help="State folder: keys, database and models of the fleet.",
            show_default="~/.local/state/bitfleet",
        ),
    ] = None
    database: Annotated[
        str | None,
        typer.Option(
            help="URL of a PostgreSQL database, postgresql+psycopg://…. If it has a password, use BITFLEET_DATABASE.",
            show_default="a SQLite file in the state folder",
        ),
    ] = None
    leaves: Annotated[
        str | None,
        typer.Option(
            help="Act as the root of leaf aggregators: URL of a PostgreSQL database that all of them can reach."
            " If it has a password, use BITFLEET_LEAVES."
        ),
    ] = None
    root: Annotated[
        str | None,
        typer.Option(
            help="Run as a leaf aggregator: the URL in the root's --leaves. If it has a password, use BITFLEET_ROOT."
        ),
    ] = None
    leaf: Annotated[str | None, typer.Option(help="Name of this leaf aggregator.")] = None
    fleet: Annotated[str | None, typer.Option(help="Name of the fleet.")] = None
    http_host: Annotated[
        str | None,
        typer.Option("--host", help="Address for HTTP; 0.0.0.0 to accept other machines.", show_default="127.0.0.1"),
    ] = None
    http_port: Annotated[
        int | None, typer.Option("--port", help="Port for HTTP; 0 for any free one.", show_default="8700")
    ] = None
    lan: Annotated[
        bool, typer.Option("--lan", help="Accept other machines: short for --host 0.0.0.0 --broker-host 0.0.0.0.")
    ] = False
    broker: Annotated[
        str | None, typer.Option(help="auto, mosquitto, embedded, or a URL mqtt://host:port.", show_default="auto")
    ] = None
    broker_host: Annotated[str | None, typer.Option(help="Address of the broker, if the aggregator starts one.")] = None
    broker_port: Annotated[
        int | None, typer.Option(help="Port of the broker, if the aggregator starts one; 0 for any free one.")
    ] = None
    tls: Annotated[
        str | None,
        typer.Option(help="on, off, or auto: on if other machines can reach this one.", show_default="auto"),
    ] = None
    holdout: Annotated[
        Path | None, typer.Option(help="The hold-out set for evaluating models: class folders, IDX files or .npz.")
    ] = None
    start: Annotated[
        Path | None,
        typer.Option(
            help="A new fleet's start: an ONNX model that bitfleet wrote, a checkpoint, a folder, a name on"
            f" huggingface.co, or weights written by '{spell('adopt')}'.",
            show_default="the weights of --network",
        ),
    ] = None
    log_format: Annotated[
        str | None, typer.Option(help="Format of the log: text, or json with one object per line.", show_default="text")
    ] = None


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """Options that override the settings of the same names in `[job]`."""

    PANEL: ClassVar = "Training"

    network: Annotated[
        str | None,
        typer.Option(
            help=f"The pretrained network: {NETWORKS}. An existing fleet moves to it.",
            show_default="resnet18 for new fleets",
        ),
    ] = None
    architecture: Annotated[
        str | None, typer.Option(help="Train this network from scratch.", show_default="from --start")
    ] = None
    classifier: Annotated[
        str | None,
        typer.Option(
            help="How the last layer is computed: 'solved' (ridge regression on feature sums) or 'trained'.",
            show_default="solved for pretrained networks",
        ),
    ] = None
    features: Annotated[
        str | None,
        typer.Option(
            help="What the linear classifier reads: layout, or pooled for agents of earlier releases. 'layout' moves an"
            " existing fleet to these features.",
            show_default="layout for new fleets",
        ),
    ] = None
    preset: Annotated[
        str | None,
        typer.Option(
            help=f"Start from the settings of a published system, or of an improved one: {', '.join(PRESETS)}."
        ),
    ] = None
    method: Annotated[
        str | None,
        typer.Option(help="How devices train: oqfl (learned steps, one precision each), best (every precision), …"),
    ] = None
    recipe: Annotated[
        str | None,
        typer.Option(
            help="How devices compress updates: eden:1 (1 bit per weight), ef+sign, uniform:4+rc, ef+klt:0.05, fp32, …",
            show_default="eden:1",
        ),
    ] = None
    downlink: Annotated[
        str | None,
        typer.Option(
            help="How models are sent: fp32, half, uniform:8, or only the changes: delta:eden:2, delta:klt:0.02, …",
            show_default="delta:eden:2",
        ),
    ] = None
    rates: Annotated[
        str | None,
        typer.Option(
            help="Choose recipe and downlink for each round, within an energy limit: fedaq:JOULES, best:JOULES+rc, …",
            show_default="fixed",
        ),
    ] = None
    rounds: Annotated[int | None, typer.Option(help="Number of rounds; 0 for no limit.", show_default="0")] = None
    epochs: Annotated[
        int | None,
        typer.Option(help="Epochs on each device in one round.", show_default="16; from scratch 3"),
    ] = None
    learning_rate: Annotated[
        float | None,
        typer.Option(
            help="Learning rate of the first round; it decays afterwards.", show_default="0.01; from scratch 0.05"
        ),
    ] = None
    min_devices: Annotated[
        int | None,
        typer.Option(
            help="Devices that must be online before a round starts.",
            show_default="1; the first round waits until no device has joined for 20 s",
        ),
    ] = None
    precisions: Annotated[
        str | None,
        typer.Option(
            help="Allowed precisions, best first, separated by commas. @ adds an input size.",
            show_default="the network's ladder; from scratch W8A8,W4A8,W2A8,W1A8",
        ),
    ] = None
    merge: Annotated[
        str | None,
        typer.Option(
            help="How updates are merged: mean, or a rule that limits the effect of malicious devices: clip:median,"
            " median, trimmed:0.3, krum:0.3, multi-krum:0.3, clip:median+trimmed:0.3, …",
            show_default="mean",
        ),
    ] = None
    quarantine: Annotated[
        str | None,
        typer.Option(
            help="off, or k/m such as 3/5: quarantine a device that sent outliers in k of its last m rounds.",
            show_default="off",
        ),
    ] = None


def overrides_of(service: ServiceOptions, job: JobOptions) -> dict[str, Any]:
    precisions = job.precisions.split(",") if job.precisions else None
    given = {name: value for name, value in vars(service).items() if name != "lan" and value is not None}
    hosts = dict.fromkeys(("http_host", "broker_host") if service.lan else (), "0.0.0.0")  # noqa: S104 (as asked)
    return hosts | given | {"job": vars(job) | {"precisions": precisions}}


def run(
    file: Path | None,
    overrides: Mapping[str, Any],
    alongside: Callable[["Service", Path | None], AbstractContextManager[object]] = lambda *_: nullcontext(),
    card_maker: "CardMaker | None" = None,
    *,
    unset: Collection[str] = (),
    defaults: bool = False,
) -> None:
    """Serve until SIGTERM or SIGINT.

    Args:
        file: settings in TOML, or None.
        overrides: command-line options, which take precedence over the environment and the file.
        alongside: entered once the service is up, and left before it stops. It also gets the folder of `--data`.
        card_maker: makes the files for a Raspberry Pi's card, which the web page then offers.
        unset: the remembered settings that return to their defaults.
        defaults: whether all of them do.

    Raises:
        AggregatorError: a setting is invalid, or something that the service needs is unavailable.
    """
    with importing():
        from bitfleet.aggregator.server import logs, starting
        from bitfleet.aggregator.storage.state_dir import note_version, noted
        from bitfleet.aggregator.transport.mqtt.broker import check_folder

    start = starting.prepare(file, os.environ, overrides, unset=unset, defaults=defaults)
    settings = start.config
    check_folder(settings.broker, settings.state_dir)
    with importing():
        from bitfleet.aggregator.models import versions
        from bitfleet.aggregator.server.service import open_service
        from bitfleet.common import memory
        from bitfleet.export import blas

    if versions.release_rule(settings.job).is_rare and not settings.jobs:
        memory.keep_heap_small()
        blas.one_thread()  # each thread would keep a buffer of its own
    logs.set_up(settings.log_format, settings.fleet)
    # Until the service runs, SIGTERM ends the process outright, which all stored state survives. An exception from the
    # handler could be swallowed by a finalizer. Only Linux ends the broker child along with it.
    end = os._exit if sys.platform == "linux" else sys.exit
    signal.signal(signal.SIGTERM, lambda *_: end(128 + signal.SIGTERM))
    with ExitStack() as stack:
        service = stack.enter_context(open_service(settings, card_maker=card_maker, on_assembled=start.remember_first))
        start.remember()
        stack.enter_context(noted(settings.state_dir))
        stack.enter_context(alongside(service, start.data))
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: service.stop())
        log = logging.getLogger("bitfleet.aggregator")
        what = "page and API" if settings.page else "API"
        log.info("fleet %s: state is stored in %s", settings.fleet, settings.state_dir.absolute())
        version = installed_version()
        last = note_version(settings.state_dir, version) or version
        log.info("fleet %s: bitfleet %s%s", settings.fleet, version, "" if last == version else f", previously {last}")
        log.info(
            "fleet %s: %s at %s, broker at %s", settings.fleet, what, service.endpoint.http, service.endpoint.broker
        )
        service.run()
        log.info("fleet %s: stopping", settings.fleet)


def notify_test(
    config: Annotated[Path | None, typer.Option(help="The aggregator's settings file.")] = None,
    state: Annotated[
        Path | None, typer.Option(help="The state folder of the fleet, which remembers its settings.")
    ] = None,
) -> None:
    """Send a test message to every URL in the setting notify, or in BITFLEET_NOTIFY. Exit code 1 if one fails.

    [bold]bitfleet service notify-test --config fleet.toml[/bold]
    """
    from bitfleet.aggregator.config import load_notify
    from bitfleet.aggregator.health.notifications import Notification, NotificationError, recipients_of
    from bitfleet.aggregator.server import starting

    fleet, urls = load_notify(starting.recall_table(config, os.environ, state))
    if not urls:
        raise NotificationError('no recipients: give --config a file with notify = ["URL"], or set BITFLEET_NOTIFY')
    message = Notification("test", fleet, f"Fleet {fleet}: test", "Notifications work.", time.time())
    failed = False
    for recipient in recipients_of(urls):
        try:
            recipient.send(message)
            say(f"{recipient.name}: sent")
        except NotificationError as error:
            say(str(error), label="error", style="red", stderr=True)
            failed = True
    raise typer.Exit(int(failed))
