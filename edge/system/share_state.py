"""`python -m bitfleet.edge.system.share_state` shares the installed agent's state folder with its users.

The Debian package runs this as root, after every upgrade too. The folder is opened last, once
the private files are closed.
"""

import grp
import os
import sys
from pathlib import Path

from bitfleet.common.os_errors import describe
from bitfleet.edge.connection.sharing import share_with_users
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config, default_device, read_config
from bitfleet.edge.settings.finding import installed_settings, installed_state
from bitfleet.edge.storage.files import act_as_owner, owner_ids
from bitfleet.edge.storage.permissions import SHARED_MODE, USERS_GROUP, close_private_files, list_outer_entries
from bitfleet.protocol.errors import ExpectedError


def main() -> None:
    state_dir = installed_state()
    _hand_over_files_of_root(state_dir)
    os.chown(state_dir, -1, grp.getgrnam(USERS_GROUP).gr_gid)
    act_as_owner(state_dir)
    os.umask(0o077)
    if still_open := close_private_files(state_dir):
        state_dir.chmod(0o700)
        sys.exit(f"bitfleet: {state_dir} is not shared with the group {USERS_GROUP}, which could read {still_open[0]}")
    state_dir.chmod(SHARED_MODE)
    share_with_users(_agents_settings(state_dir))


def _hand_over_files_of_root(state_dir: Path) -> None:
    """`sudo bitfleet measure` of earlier releases has left files that the agent cannot read."""
    owner, group = owner_ids(state_dir)
    for entry in list_outer_entries(state_dir):
        found = entry.lstat()
        if found.st_uid == 0 and (entry.is_dir() or found.st_nlink == 1):
            os.chown(entry, owner, group, follow_symlinks=False)


def _agents_settings(state_dir: Path) -> Config:
    """The agent reports invalid settings itself, and publishes them once they are corrected."""
    try:
        return read_config(installed_settings(), {"state_dir": state_dir})
    except ConfigError:
        return Config(state_dir, default_device())


if __name__ == "__main__":
    try:
        main()
    except (ExpectedError, OSError) as error:
        sys.exit(f"bitfleet: {describe(error) if isinstance(error, OSError) else error}")
