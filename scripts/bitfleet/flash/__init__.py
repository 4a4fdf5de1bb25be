"""The commands of `bitfleet flash`, which `cli.py` puts together."""

from bitfleet.errors import Error


class FlashError(Error):
    """Something is wrong with an image, a card or the aggregator. The message says what to do."""
