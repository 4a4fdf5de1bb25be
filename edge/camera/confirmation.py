"""A change that would delete or merge something is made only once the owner has confirmed what it would do."""

from dataclasses import dataclass


class Unconfirmed(ValueError):
    """Nothing was changed. The message is a question, and the request is repeated with `token` to answer yes."""

    def __init__(self, question: str, token: str) -> None:
        super().__init__(question)
        self.token = token


@dataclass(frozen=True, slots=True)
class Confirmation:
    """What the owner has confirmed. If another browser changes the consequences meanwhile, the owner is asked again."""

    token: str = ""

    def require(self, question: str, token: str = "") -> None:
        """Raise Unconfirmed unless this was confirmed. Give a `token` if the wording changes from frame to frame."""
        token = token or question
        if token != self.token:
            raise Unconfirmed(question, token)
