"""The roles of Home Assistant's users in the app.

Home Assistant forwards the requests of all its users, and does not say who is an administrator. An app can only find
that out with a permission that also controls the whole home. But only administrators can start the app and see a link
to its page, so the first person to open the page becomes its owner.
"""

import json
import logging
from pathlib import Path

from bitfleet.aggregator.commands.home_assistant_app.options import Options
from bitfleet.aggregator.dashboard.proxies import User
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.roles import Role
from bitfleet.common.files.writing import write_atomic

log = logging.getLogger("bitfleet.aggregator")


class People:
    """Gives roles by the options, and remembers the owner in `file`. Raises AggregatorError if that is damaged."""

    def __init__(self, options: Options, file: Path) -> None:
        self._options = options
        self._file = file
        try:
            self._owner = User(**json.loads(file.read_bytes())) if file.exists() else None
        except (OSError, ValueError, TypeError) as error:
            if not options.users:
                raise AggregatorError(
                    f"{file} cannot be read ({error}): name an admin under 'users' in the app's configuration"
                ) from error
            self._owner = None
        if self._owner:
            log.info("%s opened the page first, and is an admin unless 'users' says otherwise", self._owner.name)

    def role_of(self, user: User) -> Role:
        if (named := self._options.users.get(user.name.casefold())) is not None:
            return named
        if self._owner is None and not self._options.users and user.id and user.name:
            self._make_owner(user)
        return Role.ADMIN if self._owner and self._owner.id == user.id else self._options.role

    def _make_owner(self, user: User) -> None:
        try:
            write_atomic(self._file, json.dumps(user._asdict()).encode())
        except OSError as error:
            log.warning("%s cannot become the owner, because %s cannot be written: %s", user.name, self._file, error)
        else:
            self._owner = user
            log.info("%s opened the page first, and is now an admin", user.name)
