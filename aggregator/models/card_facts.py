"""What a version's model card says besides the metadata of its stored file."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from aggregator.models import evaluation, scores
from aggregator.pretrained import credit
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Model
from export.card_facts import FLEET_ACCURACY, FLEET_VALIDATION
from protocol.classifier.accuracy import APPLIES_TO
from protocol.cli.text import plural

Reports = Sequence[Mapping[str, Any]]


def of_version(session: JobSession, row: Model, precision: str) -> dict[str, str]:
    """Return the pretrained network and, if devices have measured this precision, its accuracy."""
    facts = credit.of_version(session, row.version)
    if row.held_out and precision == row.rung:
        facts |= _accuracy(row, session.once(evaluation.reports))
    return facts


def _accuracy(row: Model, reports: Reports) -> dict[str, str]:
    """Take the reports of the devices that run the version, or the ladder's scores if those have more pictures."""
    own = [report for report in reports if report["held_out"] == row.held_out]
    answers = [each for report in own for each in report["answers"]]
    pictures = sum(count for _, _, count in answers)
    right = sum(count for label, answer, count in answers if label == answer)
    devices = sum(report["devices"] for report in own)
    notes = [_held_back(reports)]
    measured = scores.of_version(row)
    score = scores.total(measured)
    if score.pictures > pictures:
        pictures = score.pictures
        right = score.right
        devices = len(measured)
    if not pictures:
        return {}
    if pictures < row.pictures:
        notes.append(f"The fleet's other {plural(row.pictures - pictures, 'picture')} had no part in this figure.")
    method = (
        f"Validated on {plural(devices, 'device')}: {right:,} of {pictures:,} pictures were classified correctly, each"
        " by a classifier that was fitted without it."
    )
    return {FLEET_ACCURACY: f"{right / pictures:.6f}", FLEET_VALIDATION: " ".join([method, *notes])}


def _held_back(reports: Reports) -> str:
    """A device divides its pictures in the same way for all rungs, so the reports on any version tell how."""
    grouped = Counter[str]()
    for report in reports:
        grouped.update({kind: each["pictures"] for kind, each in report["grouped"].items() if kind in APPLIES_TO})
    caveat = "Similar pictures may have been among those fitted, so expect less on other days or objects."
    if not grouped.total():
        return caveat
    kinds = " or ".join(sorted(grouped))
    if grouped.total() < sum(count for report in reports for _, _, count in report["answers"]):
        return f"Only some devices left out whole {kinds}. {caveat}"
    return f"Whole {kinds} were left out together."
