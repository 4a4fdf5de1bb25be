"""Starts and ends a command. Imports no library, so that it can report a missing one."""

import codecs
import gc
import io
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

from bitfleet.common.installation import is_agent_only

# --- Terminals without UTF-8, such as a Raspberry Pi's with the locale `en_GB` ---

NOT_UTF_8: Final = "is not valid UTF-8: set the terminal to UTF-8, or save the script as UTF-8"
_HANDLER: Final = "bitfleet-plain"
_PLAIN: Final = {
    **dict.fromkeys("–—−─━·", "-"),
    **dict.fromkeys("‘’", "'"),
    **dict.fromkeys("“”", '"'),
    **dict.fromkeys("\u00a0\u2009\u202f", " "),
    **dict.fromkeys("µμ", "u"),
    **dict.fromkeys("•●⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏", "*"),
    **dict(zip("≤≥≈±×→←…✓✗°εδ", "<= >= ~ +/- x -> <- ... ok x deg epsilon delta".split(), strict=True)),  # noqa: SIM905
}


def _is_undecodable(argument: str) -> bool:
    """Python puts a lone surrogate in place of each byte that it cannot decode."""
    return any("\udc80" <= character <= "\udcff" for character in argument)


def replace_unprintable() -> None:
    """Make standard output and error replace the characters that their encoding lacks."""
    codecs.register_error(_HANDLER, _replaced)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(errors=_HANDLER)


def _replaced(error: UnicodeError) -> tuple[str | bytes, int]:
    """Other characters are escaped, so that names stay distinct. A file name's undecoded bytes pass through."""
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    errors = "surrogateescape" if _is_undecodable(character) else "backslashreplace"
    return _PLAIN.get(character) or character.encode("ascii", errors), error.start + 1


# --- Starting and ending ---

EXTRAS: Final = {"torch": "edge-train", "psycopg": "postgres"}
"""Libraries that are not in a command's usual extra."""


def fail(message: str, code: int = 1) -> NoReturn:
    from bitfleet.common.terminal import say  # noqa: PLC0415 (only for errors)

    say(message, label="error", style="red", stderr=True)
    sys.exit(code)


@contextmanager
def importing() -> Iterator[None]:
    """Keep the garbage collector from searching the modules that a block imports, now and at exit."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def starting(command: str, extra: str) -> Iterator[None]:
    """Prepare the terminal, and exit without a traceback for a missing extra, an argument in Latin-1, or Ctrl-C."""
    replace_unprintable()
    os.environ.pop("MPLBACKEND", None)  # plots go into files, and a notebook's backend may not be installed here
    # By default, each of NumPy's threads spins for a tenth of a second after the import, and after every product.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "20")  # as a power of two, in processor cycles
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "true")  # looking for them reads every installed package
    try:
        yield
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except UnicodeEncodeError:  # arguments are not rejected beforehand, since a path may have any bytes
        for position, argument in enumerate(sys.argv[1:], 1):
            if _is_undecodable(argument):
                sys.exit(f"error: argument {position} {NOT_UTF_8}")  # not quoted, as it may be a password
        raise
    except ModuleNotFoundError as error:
        if not (sentence := lacking(error, command, extra)):
            raise
        sys.exit(f"error: {sentence}")


def lacking(error: ModuleNotFoundError, user: str, extra: str) -> str:
    """Say which extra `user` needs, and how to install it. Empty if no library is to blame."""
    library = (error.name or "bitfleet").partition(".")[0]
    if library not in sys.stdlib_module_names and is_agent_only():
        return f"{user} is not part of the agent's package; use a computer that has all of bitfleet"
    if library in {"bitfleet", *sys.stdlib_module_names}:
        return ""
    extra = EXTRAS.get(library, extra)
    return f"{user} needs the extra '{extra}' ({library} is not installed); {how_to_install(extra)}"


def install_command() -> str:
    """Return the command that adds a package to this environment."""
    from shlex import quote  # noqa: PLC0415 (only for errors)

    folder, _, environment = sys.prefix.rpartition("/")
    if folder.endswith("/uv/tools"):  # `uv tool install` would drop the other extras
        return f"uv pip install --python {quote(sys.executable)}"
    if folder.endswith("/pipx/venvs"):
        return f"pipx runpip {quote(environment)} install"
    return "pip install"


def how_to_install(extra: str) -> str:
    """Name the command that adds an extra from where bitfleet came. The name alone could fetch a stranger's package."""
    import json  # noqa: PLC0415 (only for errors)
    from importlib.metadata import distributions  # noqa: PLC0415
    from shlex import quote  # noqa: PLC0415

    install = install_command()
    recorded = next((found.read_text("direct_url.json") for found in distributions(name="bitfleet")), None)
    origin = json.loads(recorded or "{}")
    if "vcs_info" in origin:
        url = f"git+{origin['url']}@{origin['vcs_info']['commit_id']}"
    elif "archive_info" in origin:
        url = origin["url"]
    else:
        return f"in a clone of bitfleet, run: {install} '.[{extra}]'"
    return f"run: {install} {quote(f'bitfleet[{extra}] @ {url}')}"
