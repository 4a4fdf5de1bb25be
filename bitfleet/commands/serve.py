"""`bitfleet serve`: the aggregator, the next steps for its owner, and optionally an agent on this machine."""

import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Annotated, Final

import typer

from bitfleet.aggregator.api.client import Client, ClientError, find
from bitfleet.aggregator.commands.invitation import invitation, url_for_devices
from bitfleet.aggregator.commands.serve import ConfigOption, JobOptions, ServiceOptions, overrides_of, run
from bitfleet.aggregator.roles import PRINTED_BY_SERVE
from bitfleet.aggregator.storage.state_dir import LOCAL_AGENT
from bitfleet.aggregator.transport.mqtt import exit_with_parent
from bitfleet.common.installation import is_container_image
from bitfleet.common.spelling import spell
from bitfleet.common.start_options import DefaultsOption, UnsetOption
from bitfleet.common.terminal import say
from bitfleet.common.threads import running_thread
from bitfleet.errors import Error

if TYPE_CHECKING:
    from bitfleet.aggregator.members.cards import CardMaker
    from bitfleet.aggregator.server.service import Service

DataOption = Annotated[Path | None, typer.Option(help="Also run an agent here, on this folder of pictures.")]
PackageOption = Annotated[
    Path | None,
    typer.Option(
        exists=True, help="The agent's .deb or a release's folder, for the web page's cards; default: found, or built."
    ),
]
FIRST_STEPS: Final = f"'{spell('open')}' signs you in, and '{spell('token')}' adds a device"
"""Takes the place of the invitation in a log, which must hold no secrets."""
STOPS_WITHIN_S: Final = 10.0

log = logging.getLogger("bitfleet.aggregator")


def serve(
    *,
    data: DataOption = None,
    config: ConfigOption = None,
    unset: UnsetOption = None,
    defaults: DefaultsOption = False,
    package: PackageOption = None,
    service: ServiceOptions,
    job: JobOptions,
) -> None:
    """Run the aggregator until it is stopped.

    In a terminal, it prints a link that signs you in to the web page, and the line that makes a device join. Each works
    once. Options override environment variables (BITFLEET_…), which override the settings file. The fleet remembers all
    of them for the next start, except --lan, --host, --broker-host and --tls off.

    Examples:
        bitfleet serve --lan

        bitfleet serve --data ~/pictures

        bitfleet serve --start model.onnx --data ~/pictures
    """
    if data is not None:
        check_pictures(data)
    options = overrides_of(service, job) | {"data": data}
    run(config, options, _accompanied, _card_maker(package), unset=unset or (), defaults=defaults)


def _card_maker(package: Path | None) -> "CardMaker | None":
    if is_container_image():
        return None  # it cannot build the agent's package
    from bitfleet.provisioning.flash.download import Downloads

    return Downloads([package] if package else [])


def check_pictures(data: Path) -> None:
    from bitfleet.datasets.load import open_source

    open_source(data)


@contextmanager
def _accompanied(service: "Service", data: Path | None) -> Iterator[None]:
    """Use the API from another thread, as any client would. It answers as soon as the service runs."""
    stopping = Event()
    accompany = partial(_accompany, data, service, stopping)
    with running_thread("invitation", accompany, stopping, wait_s=STOPS_WITHIN_S + 1):
        yield


def _accompany(data: Path | None, service: "Service", stopping: Event) -> None:
    settings = service.config
    try:
        server = find(service.endpoint.http, settings.state_dir, {})
        if not sys.stdout.isatty() or settings.log_format != "text" or settings.root:
            log.info(FIRST_STEPS)
        else:
            _invite(server, has_page=settings.page, url=settings.advertise_http)
        if data is not None:
            _run_agent(server, data, settings.state_dir / LOCAL_AGENT, stopping)
    except (ClientError, Error, OSError) as error:
        if not stopping.is_set():
            log.error("%s", error)  # noqa: TRY400 (the fleet goes on)


def _invite(server: Client, *, has_page: bool, url: str) -> None:
    """`url` is the address for other machines, if the settings have one. The owner's browser may be on one too."""
    url = url or url_for_devices(server.url)
    token = server.join_token(note=PRINTED_BY_SERVE)
    if has_page:
        say(f"Sign in to the web page, within 15 minutes ('{spell('open')}' makes a new link):")
        say(f"  {server.sign_in_link(url if url.startswith('https:') else '')}")
    say(f"Paste this on a device, within an hour ('{spell('token')}' makes the line for the next):")
    for line in invitation(server, token, url):
        say(line)


def _run_agent(server: Client, data: Path, state: Path, stopping: Event) -> None:
    """Run an agent until the service stops. It gets a token at every start, in case TLS was turned on or off."""
    token = server.join_token(ttl_s=600, note="the agent of serve --data")
    agent = [sys.executable, "-P", "-m", "bitfleet", "run", "--aggregator", server.url, "--token", "-"]
    agent += ["--state", str(state), "--data", str(data.absolute())]
    with subprocess.Popen(
        [sys.executable, "-I", exit_with_parent.__file__, str(os.getpid()), *agent],
        stdin=subprocess.PIPE,
        start_new_session=True,  # Ctrl-C stops the service, which then stops the agent
    ) as process:
        assert process.stdin is not None
        with process.stdin as pipe:
            pipe.write(f"{token}\n".encode())
        while not stopping.wait(1.0):
            if process.poll() is not None:
                raise Error(f"the agent on {data} ended with status {process.returncode}; the aggregator goes on")
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOPS_WITHIN_S)
        process.kill()
