"""Tell join tokens from user tokens by their format, so that neither is sent to the wrong place.

A join token lets a device join the fleet. A user's or administrator's token grants access to the HTTP API.
"""

import re
from typing import Final

from bitfleet.protocol.wire.enrolment import TOKEN_MARK

_USER: Final = re.compile(r"[A-Za-z0-9_-]{43}")
"""32 random bytes in base64url; the secret of a join token has 24."""
_JOIN_SECRET: Final = re.compile(r"[A-Za-z0-9_-]{32}")


def is_user_token(token: str) -> bool:
    """Whether this looks like an HTTP API token, which must never be sent in place of a join token."""
    return _USER.fullmatch(token) is not None


def is_join_token(token: str) -> bool:
    """Whether this is a join token of a fleet with TLS. Without TLS, join tokens have no prefix to recognize."""
    return token.startswith(f"{TOKEN_MARK}.")


def may_be_plain_join_token(token: str) -> bool:
    """Whether this has the length of a join token without TLS. An admin token that the user chose may have it too."""
    return _JOIN_SECRET.fullmatch(token) is not None


def is_placeholder(token: str) -> bool:
    """Whether this is what the manual writes in place of a token, such as TOKEN, <token> or bf1.…."""
    return re.sub(r"[\W_]", "", token).lower() in {"", "token", "jointoken", "yourtoken", TOKEN_MARK}
