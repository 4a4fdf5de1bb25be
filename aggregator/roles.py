"""The minimum role for each route of the API and the web page.

Viewers can read. Operators control the fleet and admit devices. Administrators manage users and take irreversible
actions. Devices need no token: their requests contain a proof made with their key (BF-097) or the unguessable SHA-256
of a blob.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

PRINTED_BY_SERVE: Final = "printed by serve"
"""The note of the join token that every start prints. Nobody has asked for it, so no device is expected to use it."""


class Role(StrEnum):
    """Roles in ascending order. Each includes the permissions of those before it."""

    ANYONE = "anyone"
    DEVICE = "device"
    VIEWER = "viewer"
    OPERATOR = "operator"
    ADMIN = "admin"


GIVEN: Final = (Role.VIEWER, Role.OPERATOR, Role.ADMIN)
"""The roles that a token can have."""
_RANKS: Final = {role: rank for rank, role in enumerate(Role)}

LEAST: Final[Mapping[str, Role]] = {
    "healthz": Role.ANYONE,
    "readyz": Role.ANYONE,
    "authority": Role.ANYONE,
    "prove_identity": Role.ANYONE,
    "join": Role.DEVICE,
    "blob": Role.DEVICE,
    "blob_as_onnx": Role.DEVICE,
    "blob_patch": Role.DEVICE,
    "blob_weight_patch": Role.DEVICE,
    "network": Role.DEVICE,
    "timing_files": Role.DEVICE,
    "metrics": Role.VIEWER,
    "jobs": Role.VIEWER,
    "status": Role.VIEWER,
    "problems": Role.VIEWER,
    "devices": Role.VIEWER,
    "device": Role.VIEWER,
    "installations": Role.VIEWER,
    "installations_of_device": Role.VIEWER,
    "rounds": Role.VIEWER,
    "one_round": Role.VIEWER,
    "trainings": Role.VIEWER,
    "updates": Role.VIEWER,
    "update": Role.VIEWER,
    "energy": Role.VIEWER,
    "history": Role.VIEWER,
    "accounts": Role.VIEWER,
    "models": Role.VIEWER,
    "model": Role.VIEWER,
    "ladder": Role.VIEWER,
    "plan_export": Role.VIEWER,
    "export_model": Role.VIEWER,
    "export_card": Role.VIEWER,
    "learning": Role.VIEWER,
    "classes": Role.VIEWER,
    "privacy": Role.VIEWER,
    "summary": Role.VIEWER,
    "events": Role.VIEWER,
    "agents": Role.VIEWER,
    "agents_of_devices": Role.VIEWER,
    "storage": Role.VIEWER,
    "leaves": Role.VIEWER,
    "leaf_page": Role.VIEWER,
    "of_leaf": Role.VIEWER,
    "name_classes": Role.OPERATOR,
    "set_budget": Role.OPERATOR,
    "set_training_budget": Role.OPERATOR,
    "set_rung": Role.OPERATOR,
    "pin": Role.OPERATOR,
    "unpin": Role.OPERATOR,
    "pin_job": Role.OPERATOR,
    "unpin_job": Role.OPERATOR,
    "roll_back": Role.OPERATOR,
    "set_group": Role.OPERATOR,
    "rename": Role.OPERATOR,
    "shut_out": Role.OPERATOR,
    "release": Role.OPERATOR,
    "restore": Role.OPERATOR,
    "reset_model": Role.ADMIN,
    "reset_rung": Role.ADMIN,
    "request_rung": Role.OPERATOR,
    "cancel_rung_request": Role.OPERATOR,
    "undo_fall": Role.OPERATOR,
    "accept_fall": Role.OPERATOR,
    "accept_labels": Role.OPERATOR,
    "abort": Role.OPERATOR,
    "pause": Role.OPERATOR,
    "prune": Role.OPERATOR,
    "resume": Role.OPERATOR,
    "tokens": Role.OPERATOR,
    "create_token": Role.OPERATOR,
    "log_of_device": Role.OPERATOR,
    "revoke_token": Role.OPERATOR,
    "applicants": Role.OPERATOR,
    "approve": Role.OPERATOR,
    "reject": Role.OPERATOR,
    "audit_log": Role.OPERATOR,
    "audit_csv": Role.OPERATOR,
    "change_devices": Role.OPERATOR,
    "cancel_change": Role.OPERATOR,
    "stop_agent": Role.OPERATOR,
    "resume_agent": Role.OPERATOR,
    "add_job": Role.OPERATOR,
    "remove_job": Role.OPERATOR,
    "add_agent": Role.ADMIN,
    "revoke": Role.ADMIN,
    "revoke_devices": Role.ADMIN,
    "forget": Role.ADMIN,
    "forget_leaf": Role.ADMIN,
    "list_users": Role.ADMIN,
    "add_user": Role.ADMIN,
    "remove_user": Role.ADMIN,
}
"""Keyed by the name of the route's handler. Unlisted routes require an administrator."""


def least(route: str) -> Role:
    """Return the minimum role for an API route and for the same action on the web page."""
    return LEAST.get(route, Role.ADMIN)


@dataclass(frozen=True, slots=True)
class Actor:
    """The user, program or device behind a request."""

    name: str
    role: Role

    def may(self, least: Role) -> bool:
        return _RANKS[self.role] >= _RANKS[least]

    def refusal(self, least: Role) -> str:
        return f"{self.name} is {self.role}: this requires the {least} role"


ANONYMOUS: Final = Actor("", Role.ANYONE)
LOCAL: Final = Actor("admin-token", Role.ADMIN)
"""The user of the file admin-token on the aggregator's machine."""
