"""The one exception that users of the package need to catch."""

from collections.abc import Iterator
from contextlib import contextmanager

from bitfleet.common.installation import is_agent_only
from bitfleet.common.os_errors import describe
from bitfleet.protocol.errors import ExpectedError


class Error(ExpectedError):
    """Something that was asked for cannot be done. The message gives the cause and the remedy."""


@contextmanager
def as_error() -> Iterator[None]:
    """Raise the expected errors of all packages as `Error`. Anything else is a bug and keeps its type."""
    try:
        yield
    except Error:
        raise
    except Exception as error:
        if not (message := _message_of(error)):
            raise
        raise Error(message) from error


def _message_of(error: Exception) -> str:
    """Return the message of an expected error, or an empty string."""
    if isinstance(error, ExpectedError):
        return str(error)
    if isinstance(error, MemoryError):
        return f"not enough memory: {error}"
    if is_agent_only():
        return describe(error) if isinstance(error, OSError) else ""
    from bitfleet.aggregator.errors import sentence, storage_failure  # noqa: PLC0415 (the agent's package lacks it)

    return sentence(error) if isinstance(error, OSError) else storage_failure(error)
