"""Progress callbacks for long-running work."""

from collections.abc import Callable

Progress = Callable[[int, int], None]
"""Called with the number of completed items and the total."""


def ignore(done: int, total: int) -> None:
    """Show no progress."""
