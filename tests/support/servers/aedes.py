"""Aedes, an MQTT broker that shares no code with Mosquitto or ours, from npm."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.servers.programs import needs, skip_outside_ci

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl

HOST = "127.0.0.1"
FOLDER = Path(sys.prefix) / "aedes"
INSTALL = f"npm install --prefix {FOLDER} aedes@1.2.0"
SERVER = f"""
import {{ createServer }} from "node:net"
import {{ Aedes }} from "aedes"
const server = createServer((await Aedes.createBroker()).handle)
server.listen(0, "{HOST}", () => console.log(server.address().port))
"""


@contextmanager
def aedes() -> Iterator[BrokerUrl]:
    """Run Aedes with its defaults: MQTT 3.1.1, and everything in memory."""
    node = needs("node")
    if not FOLDER.exists():
        skip_outside_ci(f"Aedes is not installed: {INSTALL}")
    with subprocess.Popen([node, "--input-type=module", "-e", SERVER], cwd=FOLDER, stdout=subprocess.PIPE) as process:
        assert process.stdout
        try:
            yield BrokerUrl(HOST, int(process.stdout.readline()))
        finally:
            process.terminate()
