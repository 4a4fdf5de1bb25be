"""`bitfleet agent first-boot` for systemd. It skips the rest of the agent, which small boards take seconds to load."""

import sys

from bitfleet.edge.system.first_boot.takeover import TakeoverError, find, take_over
from bitfleet.protocol.text import printable

if __name__ == "__main__" and (file := find()) is not None:
    try:
        print(printable(take_over(file)))
    except TakeoverError as error:
        sys.exit(printable(str(error)))
