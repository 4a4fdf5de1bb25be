"""The real aggregator, which kills itself according to a schedule.

    mortal_aggregator.py CONFIG SCHEDULE

SCHEDULE is a file of `round:state` lines. As soon as the first line's transition is committed, the process removes that
line and sends itself SIGKILL. For `round:state:stop` it pauses until SIGCONT instead.
"""

import signal
import sys
from pathlib import Path

from aggregator.config import load
from aggregator.service import open_service
from aggregator.storage.tables import RoundState


def main() -> None:
    config, schedule = Path(sys.argv[1]), Path(sys.argv[2])

    def die_on_schedule(_: str, number: int, state: RoundState) -> None:
        first, *rest = [*schedule.read_text().splitlines(), ""]
        if first.removesuffix(":stop") == f"{number}:{state}":
            schedule.write_text("\n".join(rest))
            signal.raise_signal(signal.SIGSTOP if first.endswith(":stop") else signal.SIGKILL)

    with open_service(load(config, environment={}), on_transition=die_on_schedule) as service:
        signal.signal(signal.SIGTERM, lambda *_: service.stop())
        service.run()


if __name__ == "__main__":
    main()
