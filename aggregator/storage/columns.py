"""SQL expressions for the fields of JSON columns. `records` and `RoundTerms` describe the fields.

An expression whose type includes None is NULL where the field was not stored, such as before a device's first birth
message. NULL is neither equal nor unequal to anything. The others have the field's default.
"""

from typing import Any, Final

from sqlalchemy import BigInteger, ColumnElement, cast, func

from bitfleet.aggregator.storage.tables import Device, Round
from bitfleet.protocol.costs.budget import MAINS

Text = ColumnElement[str]
Count = ColumnElement[int]
Condition = ColumnElement[bool]
Lists = ColumnElement[Any]
"""A list as JSON decodes it, or None."""


def _text(field: Any) -> Text:
    return func.coalesce(field.as_string(), "")


def _count(field: Any) -> Count:
    return func.coalesce(field.as_integer(), 0)


def _amount(field: Any) -> ColumnElement[float]:
    return func.coalesce(field.as_float(), 0.0)


# Device.birth
VERSION: Final = _text(Device.birth["version"])
BUILD: Final = _text(Device.birth["build"])
SAMPLES: Final[ColumnElement[int | None]] = Device.birth["samples"].as_integer()
HAS_SAMPLES: Final[Condition] = Device.samples > 0
SOURCE: Final[Text] = Device.source.expression
CODECS: Final[ColumnElement[str | None]] = Device.birth["codecs"].as_string()
"""As JSON text."""
CLASSES: Final[Text] = func.coalesce(Device.birth["classes"].as_string(), "[]")
"""As JSON text, which can be grouped."""
HAS_ONE_CLASS: Final[Condition] = Device.birth["classes", 0].as_string().is_not(None) & Device.birth[
    "classes", 1
].as_string().is_(None)
CLASS_SOURCE: Final = _text(Device.birth["class_source"])
LEVELS: Final = _text(Device.birth["levels"])
HAS_CAMERA: Final[Condition] = _text(Device.birth["camera"]) != ""
MODEL_DIGEST: Final[ColumnElement[str | None]] = Device.birth["model_digest"].as_string()
MOST_PER_DAY: Final = _count(Device.birth["most_per_day"])
BACKEND: Final = _text(Device.birth["backend"])
TRAINING_BUDGET_J_PER_DAY: Final[ColumnElement[float | None]] = Device.birth["training_budget_j_per_day"].as_float()
FAULTS: Final[Lists] = Device.birth["faults"].as_json()
HAS_FAULTS: Final[Condition] = Device.birth["faults", 0].as_string().is_not(None)
RATED: Final = _text(Device.birth["rated"])
ANSWERS: Final[Lists] = Device.birth["answers"].as_json()
STAGES: Final[Lists] = Device.birth["stages"].as_json()
HELD_BACK: Final = _text(Device.birth["held_back"])
SYNC_S: Final[ColumnElement[float]] = func.coalesce(Device.birth["sync_s"].as_float(), 0.0)
METERED_MB_PER_MONTH: Final = _amount(Device.birth["metered_mb_per_month"])
IDLE_W: Final = _amount(Device.birth["idle_w"])
PROCESSOR: Final = _text(Device.birth["processor"])
OWN_BUDGET: Final = _text(Device.birth["budget"])
OWN_BUDGET_J_PER_DAY: Final = _amount(Device.birth["budget_j_per_day"])
KEEPS_ITS_BUDGET: Final[Condition] = Device.keeps_budget.expression
LACKS_ENERGY: Final[Condition] = Device.lacks_energy.expression
GROUPS: Final = _count(Device.birth["groups"])
TEST_SOURCE: Final = _text(Device.birth["test_source"])
TESTED_PICTURES: Final = _count(Device.birth["file_test", 0, "pictures"])
TESTED_RIGHT: Final = _count(Device.birth["file_test", 0, "right"])
HAS_BUDGET: Final[Condition] = (Device.budget != MAINS) & ((Device.budget != "") | Device.has_own_budget)
"""The operator's budget, or else the device's own."""

# Device.telemetry
HAS_BATTERY: Final[Condition] = Device.telemetry["has_battery"].as_boolean()
TASK: Final = _text(Device.telemetry["task"])
NOTE: Final = _text(Device.telemetry["note"])
HAS_PUT_OFF: Final[Condition] = Device.has_put_off.expression
ERROR: Final = _text(Device.telemetry["error"])
ERROR_AT: Final[ColumnElement[float]] = func.coalesce(Device.telemetry["error_at"].as_float(), 0.0)
MOVED_AT: Final[ColumnElement[float | None]] = Device.telemetry["moved_at"].as_float()
CLOCK_AHEAD_S: Final[ColumnElement[float | None]] = Device.telemetry["clock_ahead_s"].as_float()
RECEIVED_AT: Final = _amount(Device.telemetry["received_at"])
IDLE_J_PER_DAY: Final = _amount(Device.telemetry["idle_j_per_day"])
WAITING_J_PER_DAY: Final = _amount(Device.telemetry["budget_use", "waiting_j_per_day"])
KEPT_BUDGET: Final = _text(Device.telemetry["budget_use", "budget"])
USED_J: Final = _amount(Device.telemetry["budget_use", "used_j"])
RECENT_PICTURES: Final = _amount(Device.telemetry["recent_pictures"])
RECENT_UNKNOWN: Final = _amount(Device.telemetry["recent_unknown"])
DAY_ANSWERS: Final = _amount(Device.telemetry["day_answers"])
DAY_CONFIDENCE: Final = _amount(Device.telemetry["day_confidence"])
# 32 bits would overflow at 2 GB.
SENT_BYTES: Final[ColumnElement[Any]] = cast(Device.telemetry["sent_bytes"].as_string(), BigInteger)
RECEIVED_BYTES: Final[ColumnElement[Any]] = cast(Device.telemetry["received_bytes"].as_string(), BigInteger)

# Device.decision
FEASIBLE: Final[ColumnElement[bool | None]] = Device.decision["feasible"].as_boolean()
HAS_LARGE_LOSS: Final[ColumnElement[bool | None]] = Device.decision["has_large_loss"].as_boolean()
WHY: Final[Lists] = Device.decision["why"].as_json()
NEEDS: Final[Lists] = Device.decision["needs"].as_json()
WANTS: Final[Text] = Device.wants.expression
CHOSEN_MOST_PER_DAY: Final = _count(Device.decision["most_per_day"])
CHOSEN_BACKEND: Final = _text(Device.decision["backend"])

# Round.terms
ROUND_BACKBONE: Final = _text(Round.terms["backbone"])
ROUND_SUMS: Final = _text(Round.terms["sums"])
ROUND_HELD_OUT: Final = _text(Round.terms["held_out"])
ROUND_SCORED: Final = _text(Round.terms["scored"])
ROUND_RUNG: Final = _text(Round.terms["rung"])
ROUND_IS_TURNING: Final[Condition] = Round.terms["is_turning"].as_boolean()
ROUND_FIRST: Final = _count(Round.terms["first_round"])


def planned_use(limit: str) -> ColumnElement[float]:
    """What a device's choice takes of one of the fleet's limits."""
    share: ColumnElement[float] = Device.decision["uses", limit].as_float()
    return share
