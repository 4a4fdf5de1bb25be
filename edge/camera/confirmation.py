"""A change that would delete or merge something is made only once the owner has confirmed what it would do."""

from dataclasses import dataclass


class Unconfirmed(ValueError):
    """Nothing was changed. The message is a question, and the request is repeated with `subject` to answer yes."""

    def __init__(self, question: str, subject: str) -> None:
        super().__init__(question)
        self.subject = subject


@dataclass(frozen=True, slots=True)
class Confirmation:
    """What the owner has confirmed. If another browser changes the consequences meanwhile, the owner is asked again."""

    subject: str = ""

    def require(self, question: str, subject: str = "") -> None:
        """Raise Unconfirmed unless this was confirmed. Give a `subject` if the wording changes from frame to frame."""
        subject = subject or question
        if subject != self.subject:
            raise Unconfirmed(question, subject)
