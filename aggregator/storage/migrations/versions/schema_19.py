"""Schema 19: no table changes. Rows that earlier releases stored in other forms get the present one.

Each step leaves a row alone that has this form already. What can only be read from stored files is converted at the
job's next start, for which the entry `unconverted:JOB` asks (`aggregator.health.maintenance.conversion`).
"""

import ast
import json
import re
import time
from typing import Any, Final

import msgpack
import sqlalchemy as sa
from alembic import op

revision = "19"
down_revision = "18"

Json = dict[str, Any]

_FACTS: Final = sa.table("facts", sa.column("name"), sa.column("value", sa.LargeBinary))
_ROUNDS: Final = sa.table(
    "rounds", *map(sa.column, ("job", "number", "kind", "state", "base_version")), sa.column("terms", sa.JSON)
)
_AUDIT: Final = sa.table(
    "audit", *map(sa.column, ("id", "at", "who", "action", "object", "outcome")), sa.column("detail", sa.JSON)
)

_FIRST_DEFAULTS: Final = {
    "learning_rate_schedule": "decay",
    "calibrate_every": 0,
    "epochs": 1,
    "batch": 32,
    "learning_rate": 0.1,
    "gather_s": 0.0,
    "downlink": "fp32",
    "recipe": "ef+sign",
    "medium": "cell",
    "gate_points": 0.0,
}
"""What jobs ran with before they stored their defaults."""
_SOURCES: Final = (
    ("timm/resnet18.tv_in1k", "694f673df6520a3158624e8a89af086f59923ee4cd7436fe5bc3bc71d295ad81", "bsd-3-clause"),
    ("timm/resnet18.a1_in1k", "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612", "apache-2.0"),
    ("timm/mobilenetv2_100.ra_in1k", "55ea4fb3a96010b933710ebf44fc965b070d5cd054d3f35e44f2d1320b4a714e", "apache-2.0"),
    ("facebook/dinov2-small", "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1", "apache-2.0"),
)
"""Pretrained weights: their repository, SHA-256 and licence."""
_FINISHED: Final = frozenset({"ANNOUNCED", "ABORTED", "ROLLED_BACK"})
_OFFER_LEARNING_RATE: Final = 13
_OFFER_CODEC_STEPS: Final = 21
"""Keys in an offer's msgpack."""
_RUN_ROUNDS: Final = 4
"""The length of a run whose rounds do not state it. Below four bits, it was twice that."""
_DETAILS_AS_REPR: Final = frozenset({"contents", "plan", "names"})


def upgrade() -> None:
    for (job,) in _execute("SELECT DISTINCT job FROM models").all():
        _add_fact(f"defaults:{job}", _FIRST_DEFAULTS)
        _store_credit(job)
        _store_training_terms(job)
        _store_schedules(job)
        _store_forgotten_spans(job)
        if _newest_solved(job) is not None:
            _add_fact(f"unconverted:{job}", value=True)
    _convert_rollout_stops()
    _parse_audit_details()
    _link_pending_change()


def _execute(statement: str, **values: object) -> sa.CursorResult[Any]:
    return op.get_bind().execute(sa.text(statement), values)


def _newest_solved(job: str) -> int | None:
    """Return the top rung's newest release, if its classifier is solved."""
    solved = "SELECT max(version) FROM models WHERE job = :job AND released AND rung = '' AND backbone != ''"
    version: int | None = _execute(solved, job=job).scalar()
    return version


# --- entries ---


def _read_fact(name: str) -> str | None:
    value = op.get_bind().scalar(sa.select(_FACTS.c.value).where(_FACTS.c.name == name))
    return None if value is None else str(value.decode())


def _write_fact(name: str, value: object) -> None:
    op.execute(_FACTS.delete().where(_FACTS.c.name == name))
    op.execute(_FACTS.insert().values(name=name, value=json.dumps(value).encode()))


def _add_fact(name: str, value: object) -> None:
    if _read_fact(name) is None:
        _write_fact(name, value)


def _store_credit(job: str) -> None:
    """Jobs used to store only the origin of their pretrained weights."""
    if origin := _read_fact(f"start:{job}"):
        _add_fact(f"pretrained:{job}", _credit_of(origin))


def _credit_of(origin: str) -> dict[str, str]:
    for repository, sha256, licence in _SOURCES:
        if origin in {repository, sha256}:
            return {"pretrained": repository, "pretrained_licence": licence}
    return {"pretrained": origin if "/" in origin else f"with the SHA-256 {origin}"}


# --- the terms of rounds ---


def _read_rounds(job: str, *kinds: str) -> list[sa.Row[Any]]:
    rounds = sa.select(_ROUNDS).where(_ROUNDS.c.job == job, _ROUNDS.c.kind.in_(kinds))
    return list(op.get_bind().execute(rounds.order_by(_ROUNDS.c.number)))


def _write_terms(row: sa.Row[Any], terms: Json) -> None:
    op.execute(_ROUNDS.update().where(_ROUNDS.c.job == row.job, _ROUNDS.c.number == row.number).values(terms=terms))


def _store_training_terms(job: str) -> None:
    """Before schema 7, only the offers had a round's terms. An open round without offers takes those before it."""
    last_offer = None
    for row in _read_rounds(job, "train", "calibrate"):
        if row.terms:
            continue
        offers = "SELECT offer FROM tasks WHERE job = :job AND round = :number LIMIT 1"
        own_offer = _execute(offers, job=job, number=row.number).scalar()
        last_offer = own_offer or last_offer
        if last_offer and (own_offer or row.state not in _FINISHED):
            _write_terms(row, _terms_in(last_offer) | {"calibrates": row.kind == "calibrate"})


def _terms_in(offer: bytes) -> Json:
    try:
        fields = msgpack.unpackb(offer, strict_map_key=False)
        return {"learning_rate": fields[_OFFER_LEARNING_RATE], "steps": fields.get(_OFFER_CODEC_STEPS, [])}
    except (ValueError, TypeError, LookupError):  # one damaged row must not keep the fleet from opening
        return {}


def _store_schedules(job: str) -> None:
    """Rounds of fine-tuning used to store no kind of run, and the first ones no place in it."""
    for row in _read_rounds(job, "tune"):
        missing: Json = {}
        if not row.terms.get("rounds"):
            missing |= _place_in_run(row)
        if not row.terms.get("run"):
            missing["run"] = "second" if row.terms.get("length", 1) > 1 else "first"
        if missing:
            _write_terms(row, row.terms | missing)


def _place_in_run(row: sa.Row[Any]) -> Json:
    has_few_bits = re.match(r"W[123]A", row.terms.get("rung", ""))
    rounds = 2 * _RUN_ROUNDS if has_few_bits else _RUN_ROUNDS
    trained = "SELECT trained FROM models WHERE job = :job AND version = :version"
    before = _execute(trained, job=row.job, version=row.base_version).scalar()
    if before is None:  # its base has been deleted
        after = _execute(trained, job=row.job, version=row.number).scalar()
        before = after - 1 if after else 0
    return {"rounds": rounds, "rounds_done": before % rounds}


# --- forgotten devices ---


def _store_forgotten_spans(job: str) -> None:
    """Forgetting a device used to note no span of versions, but the audit log says who was forgotten, and when."""
    if _read_fact(f"forgotten:{job}") is not None:
        return
    spans = _spans_in_audit_log(job)
    if not spans:
        return
    _write_fact(f"forgotten:{job}", spans)
    top = _newest_solved(job)
    is_taught = top is not None and any(first <= top <= last for last, first in spans.items())
    is_leaf = "architecture" in json.loads(_read_fact(f"defaults:{job}") or "{}")
    if is_taught and not is_leaf:
        _solve_again(job)


def _spans_in_audit_log(job: str) -> dict[int, int]:
    """Return the first version of each span, by its last."""
    spans = dict[int, int]()
    forgettings = sa.select(_AUDIT).where(_AUDIT.c.action == "forget", _AUDIT.c.outcome == "done")
    for entry in op.get_bind().execute(forgettings).all():
        newest = "SELECT max(version) FROM models WHERE job = :job AND made_at <= :at"
        last = _execute(newest, job=job, at=entry.at).scalar() or 0
        for device in [entry.object] if entry.object else entry.detail.get("devices", ()):
            first = _first_taught(job, device)
            if first is not None and first <= last:
                spans[last] = min(first, spans.get(last, first))
    return spans


def _first_taught(job: str, device: str) -> int | None:
    """Return the round of a device's first sums or training. 0 if that round may have been deleted."""
    pruned = "SELECT 1 FROM pruned_updates WHERE job = :job AND device = :device AND refusal = ''"
    if _execute(pruned, job=job, device=device).first():
        return 0
    rounds = (
        "SELECT min(number) FROM updates JOIN rounds ON rounds.job = updates.job AND number = updates.round"
        " WHERE updates.job = :job AND device = :device AND accepted AND kind != 'score'"
    )
    first: int | None = _execute(rounds, job=job, device=device).scalar()
    return first


def _solve_again(job: str) -> None:
    """Outdate the job's classifiers, including one that is being solved."""
    _write_fact(f"sums-deleted:{job}", time.time())
    _execute(
        "UPDATE rounds SET is_withdrawn = :yes"
        " WHERE job = :job AND kind = 'solve' AND state IN ('MERGING', 'VALIDATING')",
        yes=True,
        job=job,
    )


# --- the audit log ---


def _update_entry(entry_id: int, **values: object) -> None:
    op.execute(_AUDIT.update().where(_AUDIT.c.id == entry_id).values(**values))


def _convert_rollout_stops() -> None:
    """A rollout that stopped itself used to store its reason as the outcome, which reads as a rejection."""
    stops = sa.select(_AUDIT).where(_AUDIT.c.who == "rollout", _AUDIT.c.action == "stop_agent")
    for entry in op.get_bind().execute(stops.where(_AUDIT.c.outcome != "done")).all():
        _update_entry(entry.id, outcome="done", detail=entry.detail | {"reason": entry.outcome})


def _parse_audit_details() -> None:
    """Some details used to be stored as their `repr`."""
    for entry in op.get_bind().execute(sa.select(_AUDIT.c.id, _AUDIT.c.detail)).all():
        texts = {name: text for name, text in entry.detail.items() if name in _DETAILS_AS_REPR}
        parsed = {name: _parse_repr(text) for name, text in texts.items() if isinstance(text, str)}
        if entry.detail | parsed != entry.detail:
            _update_entry(entry.id, detail=entry.detail | parsed)


def _parse_repr(text: str) -> object:
    """Return a dataclass or a collection as JSON. Other text stays, such as a `repr` that was truncated."""
    try:
        node = ast.parse(text, mode="eval").body
        if isinstance(node, ast.Call) and node.keywords and not node.args:
            value = {keyword.arg: ast.literal_eval(keyword.value) for keyword in node.keywords}
        else:
            value = ast.literal_eval(node)
        plain = json.loads(json.dumps(value, default=bytes.hex, allow_nan=False))
    except (SyntaxError, ValueError, TypeError):
        return text
    return plain if isinstance(plain, dict | list) else text


def _link_pending_change() -> None:
    """A change to many devices used not to store its audit entry. No later change was accepted for its devices."""
    pending = json.loads(_read_fact("pending-change") or "{}")
    if not pending.get("devices") or pending.get("audit_id"):
        return
    names_device = _AUDIT.c.detail["devices"].as_string().contains(f'"{pending["devices"][-1]}"', autoescape=True)
    newest = sa.select(sa.func.max(_AUDIT.c.id)).where(names_device, _AUDIT.c.outcome == "done")
    _write_fact("pending-change", pending | {"audit_id": op.get_bind().scalar(newest) or 0})
