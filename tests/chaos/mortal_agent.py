"""The real agent, which kills itself according to a schedule.

    mortal_agent.py CONFIG SCHEDULE

SCHEDULE is a file with one lifecycle state per line. As soon as the first line's state is on disk, the process removes
that line and sends itself SIGKILL.
"""

import os
import signal
import sys
import threading
from pathlib import Path

from urllib3 import PoolManager

from edge.config import read_config
from edge.daemon.assembly import assembled, open_journal
from edge.daemon.loop import Agent
from edge.joining.membership import device_key
from edge.joining.provisioning import Provisioner
from edge.storage.lifecycle import Lifecycle


def main() -> None:
    settings, schedule = read_config(Path(sys.argv[1])), Path(sys.argv[2])

    def die_on_schedule(state: Lifecycle) -> None:
        first, *rest = [*schedule.read_text().splitlines(), ""]
        if first == state:
            schedule.write_text("\n".join(rest))
            os.kill(os.getpid(), signal.SIGKILL)

    with PoolManager() as http:
        journal = open_journal(settings, die_on_schedule)
        membership = Provisioner(
            settings, journal, device_key(settings.state_dir), http, threading.Event().wait
        ).membership()
        assert membership is not None
        with assembled(settings, membership, journal, http) as parts:
            agent = Agent(parts)
            signal.signal(signal.SIGTERM, lambda *_: agent.stop())
            agent.run()


if __name__ == "__main__":
    main()
