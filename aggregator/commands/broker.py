"""`bitfleet service broker-config`: configuration for your own broker, certified by the fleet's authority."""

import time
from pathlib import Path
from typing import Annotated

import typer

from bitfleet.aggregator.commands.state_options import StateOption
from bitfleet.aggregator.storage.state_dir import AUTHORITY, CERTIFICATES
from bitfleet.aggregator.transport.certificates import REVOKED, SERVER, Authority, backdated, check_names, private_key
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.aggregator.transport.mqtt.configurations import KINDS
from bitfleet.common.files.outputs import make_output_folder, write_outputs
from bitfleet.common.files.writing import OWNER_ONLY
from bitfleet.common.terminal import say
from bitfleet.common.urls import BROKER_PORTS
from bitfleet.protocol.wire.topics import Topics


def broker_config(
    kind: Annotated[str, typer.Argument(help=f"{', '.join(KINDS)}.")],
    *,
    out: Annotated[Path, typer.Option(help="Folder to write to.")],
    name: Annotated[
        list[str] | None, typer.Option(help="Host name or address of the broker; may be given several times.")
    ] = None,
    installed: Annotated[
        Path | None, typer.Option("--installed", help="Folder of these files on the broker's machine; default: --out.")
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port for TLS.")] = BROKER_PORTS["mqtts"],
    fleet: Annotated[str, typer.Option(help="Name of the fleet.")] = "bitfleet",
    state: StateOption,
) -> None:
    """Write the configuration of a broker that accepts only this fleet's devices, each on its own topics.

    The certificates are written too. Then run the aggregator with --broker mqtts://NAME and broker_trust = "fleet".

    [bold]bitfleet service broker-config mosquitto --out broker --name mqtt --installed /etc/mosquitto/certs[/bold]
    """
    if kind not in KINDS:
        raise typer.BadParameter(f"kind = {kind!r}: expected one of {', '.join(KINDS)}")
    names = tuple(name or ())
    there = str((installed or out).absolute())
    try:
        check_names(names)
    except ValueError as error:
        raise typer.BadParameter(f"--name {', '.join(names)}: {error}") from error
    try:
        files = KINDS[kind](Topics(fleet).root, there, port)
    except ValueError as error:
        raise typer.BadParameter(f"--installed {there}: the configuration of {kind} {error}") from error
    folder = state / CERTIFICATES
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    make_output_folder(out, 0o700)
    authority = Authority.open(folder, fleet)
    public = private_key(out / f"{SERVER}.key").public_key()
    certificate = authority.server(public, names, time.time())
    listed = folder / REVOKED
    revoked = listed.read_bytes() if listed.exists() else authority.revoked((), backdated(time.time()))
    contents = {AUTHORITY: authority.pem.encode(), f"{SERVER}.crt": certificate, REVOKED: revoked}
    contents |= {file: text.encode() for file, text in files.items()}
    write_outputs({out / file: data for file, data in contents.items()}, mode=OWNER_ONLY)
    where = BrokerUrl(names[0] if names else "HOST", port, tls=True)
    say(f'wrote {out}; serve with --tls on, --broker {where} and broker_trust = "fleet"', stderr=True)
