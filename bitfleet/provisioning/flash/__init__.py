"""What `bitfleet flash` and the web page need to set up a card or a Jetson."""

from bitfleet.errors import Error


class FlashError(Error):
    """Something is wrong with an image, a card or the aggregator. The message says what to do."""
