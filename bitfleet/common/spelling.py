"""How commands are written after `bitfleet`. Messages and web pages use `spell`, so they need not know the nouns."""

from typing import Final

PROGRAM: Final = "bitfleet"
MODEL_FILE: Final = "model.onnx"
"""The file that `bitfleet learn` writes, and that other commands read, unless another is named."""
NETWORKS: Final = "resnet18, mobilenetv2 (the smallest) or dinov2 (the largest)"
"""For the help of `--network`, which must not wait for `protocol.networks` to load."""

_VERBS: Final = {
    "": "demo learn classify evaluate measure compare simulate serve run camera flash token open status explain doctor"
    " budget export pick",
    "device": "list explain rung logs rename group quarantine release revoke forget cancel-change energy"
    " training-budget pin unpin installations applicants approve reject tokens agents",
    "agent": "join leave withdraw doctor meters rollback save-model codecs key first-boot open",
    "model": "list request classes restore reset undo accept inspect diff card check build slice nested adopt"
    " calibrate mixed rollback",
    "job": "list add remove rounds pause resume abort privacy pin unpin",
    "service": "install uninstall backup restore-backup storage user audit notify-test broker-config leaves plan",
}
"""The commands, by the noun that precedes them. A verb alone means the first that has it."""


def spell(command: str, *arguments: object) -> str:
    """Return the line to type: `spell("revoke", "pi-1")` is "bitfleet device revoke pi-1". Arguments are not quoted.

    Args:
        command: a verb and, after it, any fixed words. A verb that several nouns have needs its noun: "job list".
        arguments: the words that follow. Empty ones are left out.

    Raises:
        ValueError: the verb is unknown, or needs its noun.
    """
    verb, *rest = command.split()
    found = places(verb)
    if verb in _VERBS or verb in found:
        found = [verb]
    if len(found) != 1:
        raise ValueError(f"{verb!r}: expected the name of exactly one command")
    words = [PROGRAM, *found, *rest, *map(str, arguments)]
    return " ".join(word for word in words if word)


def places(verb: str) -> list[str]:
    """List the commands with this verb, as they are written after `bitfleet`. One without a noun comes first."""
    return [f"{noun} {verb}".strip() for noun, verbs in _VERBS.items() if verb in verbs.split()]
