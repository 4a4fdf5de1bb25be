"""A real nginx in front of one of our servers, with the settings from docs/guides/web-page.md or custom ones."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.commands.documents import blocks
from support.servers.mqtt_client import eventually
from support.servers.programs import needs

from bitfleet.aggregator import ports
from bitfleet.aggregator.transport.certificates import SERVER, Keyring

DOCUMENTED = next(blocks("docs/guides/web-page.md", "nginx")).text
"""Serves an aggregator at the address below under `PREFIX`."""
AGGREGATOR = "http://127.0.0.1:8700"
PREFIX = "/fleet"
KINDS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


@contextmanager
def proxied(url: str, folder: Path, location: str = DOCUMENTED, keyring: Keyring | None = None) -> Iterator[str]:
    """Run nginx during the block, and yield its address. `location` forwards to the server at `url`."""
    port, folder = ports.quiet_port("127.0.0.1"), folder / "nginx"
    folder.mkdir()
    listen = f"listen 127.0.0.1:{port}"
    if keyring:
        listen += f" ssl; ssl_certificate {keyring.certificate(SERVER)}; ssl_certificate_key {keyring.key(SERVER)}"
    temporary = "".join(f"{kind}_temp_path {folder / kind};" for kind in KINDS)
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {folder / 'pid'}; events {{}}\n"
        f"http {{ access_log off; {temporary} server {{ {listen};\n{location.replace(AGGREGATOR, url)}\n}} }}\n"
    )
    log = folder / "log"
    command = ["setpriv", "--pdeathsig=KILL", needs("nginx"), "-e", log, "-c", folder / "nginx.conf"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            eventually(lambda: process.poll() is not None or not ports.is_free("127.0.0.1", port), "nginx")
            assert process.poll() is None, log.read_text()
            yield f"http{'s' * bool(keyring)}://127.0.0.1:{port}"
        finally:
            process.kill()  # without a master process, nginx can miss SIGTERM until its next event
