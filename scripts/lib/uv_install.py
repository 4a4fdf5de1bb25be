"""Like `pip install`, but with uv, which is several times as fast. If this fails, `environment.sh` uses pip.

uv does not read pip's settings, so they are translated. This file runs before bitfleet is installed.
"""

import argparse
import os
import subprocess
import sys
from ast import literal_eval
from collections.abc import Mapping
from importlib.metadata import distributions
from typing import Final

UV: Final = "uv>=0.13,<1"
VARIABLES: Final = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "constraint": "UV_CONSTRAINT",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "timeout": "UV_HTTP_TIMEOUT",
    "default-timeout": "UV_HTTP_TIMEOUT",
}
IRRELEVANT: Final = frozenset(
    {"break-system-packages", "cache-dir", "config-file", "disable-pip-version-check", "no-cache-dir", "no-color"}
    | {"no-input", "progress-bar", "quiet", "require-virtualenv", "retries", "root-user-action", "verbose"}
)
"""Settings that change neither what is installed nor where it comes from."""
LIKE_PIP: Final = {"UV_NO_CONFIG": "true", "UV_SYSTEM_CERTS": "true", "UV_INDEX_STRATEGY": "unsafe-best-match"}
"""pip takes the best version of all indexes, and uv by default that of the first index."""


def settings_in(listing: str) -> dict[str, str]:
    """Return what applies to an installation, from the output of `pip config list`."""
    found = {}
    for section in ("global.", "install.", ":env:."):  # the last one wins
        for line in listing.splitlines():
            if line.startswith(section):
                key, _, value = line.removeprefix(section).partition("=")
                found[key] = literal_eval(value)
    return {key: value for key, value in found.items() if value and key not in IRRELEVANT}


def variables_for(settings: Mapping[str, str]) -> dict[str, str] | None:
    """Return uv's variables, or None if it would ignore a setting."""
    if settings.keys() - VARIABLES.keys():
        return None
    found = dict(LIKE_PIP)
    for key, value in settings.items():
        separator = "," if key == "find-links" else " "
        found[VARIABLES[key]] = separator.join(value.split())
    return found


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--constraint", help="a lock, which also applies to uv itself and to the build backend")
    options, arguments = parser.parse_known_args()
    lock = [f"--constraint={options.constraint}"] if options.constraint else []

    pip = [sys.executable, "-m", "pip", "--no-input", "--disable-pip-version-check"]
    variables = variables_for(settings_in(subprocess.check_output([*pip, "config", "list"], text=True)))
    if variables is None:
        sys.exit("uv cannot follow pip's settings")
    if not any(distributions(name="uv")):
        subprocess.run([*pip, "install", "--retries=0", "--only-binary=:all:", *lock, UV], check=True)

    environment = os.environ | variables
    if options.constraint:  # uv's options would replace the user's constraints, instead of adding to them
        for name in ("UV_CONSTRAINT", "UV_BUILD_CONSTRAINT"):
            environment[name] = f"{environment.get(name, '')} {options.constraint}".strip()
    command = [sys.executable, "-m", "uv", "pip", "install", f"--python={sys.executable}", *arguments]
    command.append("--reinstall-package=bitfleet")  # as pip does, which rebuilds the kernels
    sys.exit(subprocess.call(command, env=environment))


if __name__ == "__main__":
    main()
