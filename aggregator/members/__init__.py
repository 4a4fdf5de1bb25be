"""Fleet membership: joining, certificates, groups and agent rollouts."""

from typing import Final

PRINTED_BY_SERVE: Final = "printed by serve"
"""The note of the token that every start prints. Nobody has asked for it, so no device is expected to use it."""
