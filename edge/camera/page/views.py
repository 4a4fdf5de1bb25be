"""What the page shows of the pictures: rows of similar ones to label, and the classifier's accuracy."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from html import escape
from math import ceil
from typing import Final, NamedTuple

import numpy as np

from bitfleet.common.number_formats import plural
from bitfleet.datasets.groups import VISIT_PICTURES
from bitfleet.edge.camera.classifier import Confusion, Review
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.similarity import appearance, groups
from bitfleet.edge.camera.visits import SURE
from bitfleet.protocol.classifier.accuracy import NOT_KNOWN, Accuracy
from bitfleet.protocol.classifier.class_names import listed, quoted
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, UNSURE_ANSWER
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.text import printable

# --- Rows ---
# Arranges the waiting pictures in rows, so that one click labels many of them.

AT_ONCE: Final = 200
PER_ROW: Final = 10
MIN_ROWS: Final = 12
"""With fewer rows, rare classes share one with others."""
FIRST_PER_ROW: Final = 3
"""Before there are labels, few pictures make fewer rows than that, with about this many each."""
SINGLES: Final = 5


class Row(NamedTuple):
    """Similar pictures. `suggestion` is the class that the classifier is sure of, if any."""

    pictures: list[Picture]
    suggestion: str = ""
    is_uncertain: bool = False


def rows_of(learner: Learner, question: str = "") -> list[Row]:
    """Return rows for up to `AT_ONCE` of a question's waiting pictures.

    At first, these are the newest pictures, and the largest row comes first. Once there are labels, they are the least
    certain pictures, starting with a few single ones from different visits. Groups that the classifier is sure of come
    last, in one row per class.
    """
    classifier = learner.of(question).classifier
    pictures, x_NI = learner.features.of(learner.library.waiting(question))
    if not pictures:
        return []
    looks_NI = appearance(x_NI, learner.features.roots)
    if classifier is None or classifier.layer_KJ is None:
        newest_M = np.arange(len(pictures))[-AT_ONCE:]
        least = min(MIN_ROWS, max(2, ceil(len(newest_M) / FIRST_PER_ROW)))
        return [Row([pictures[at] for at in rows_M]) for rows_M in _grouped(looks_NI, newest_M, least)]
    p_NK = np.concatenate([classifier.classify_features(part)[:, :-1] for part in _blocks(x_NI)])
    certainty_N = np.diff(np.sort(p_NK, axis=1)[:, -2:])[:, 0]  # 0 for unknown pictures
    order_M = np.argsort(certainty_N, kind="stable")[:AT_ONCE]
    unsure_M = order_M[p_NK[order_M].max(axis=1) < SURE]
    visits_M = [pictures[at].number // VISIT_PICTURES if pictures[at].number else -at for at in unsure_M]
    singles_M = unsure_M[np.sort(np.unique(visits_M, return_index=True)[1])][:SINGLES]
    rows = [Row([pictures[at]], is_uncertain=True) for at in singles_M]
    sure = defaultdict[str, list[Picture]](list)
    for rows_M in sorted(
        _grouped(looks_NI, np.setdiff1d(order_M, singles_M)), key=lambda each: certainty_N[each].mean()
    ):
        best = p_NK[rows_M].mean(axis=0).argmax()
        group = [pictures[at] for at in rows_M]
        if p_NK[rows_M, best].min() >= SURE:
            sure[classifier.classes[best]] += group
        else:
            rows.append(Row(group, is_uncertain=True))
    return rows + [Row(group, name) for name, group in sure.items()]


def _blocks(x_NI: Float32) -> list[Float32]:
    return np.split(x_NI, range(AT_ONCE, len(x_NI), AT_ONCE))


def _grouped(x_NI: Float32, rows_M: Int64, least: int = MIN_ROWS) -> list[Int64]:
    count = max(least, len(rows_M) // PER_ROW)
    return [rows_M[group] for group in groups(x_NI[rows_M], count)] if len(rows_M) else []


# --- HTML ---
# The parts of the page that the device draws as HTML. All text from users goes through `escape`.

UrlOf = Callable[[Picture], str]

ENOUGH_POINTS: Final = 1.0
"""If doubling the labels gained less than this, more of the same will hardly help."""
FEW: Final = 10
"""A class with fewer pictures needs more, whatever the total says."""
CONFUSED_SHOWN: Final = 24


def waiting_rows(rows: Sequence[Row], url_of: UrlOf) -> str:
    return "".join(_row(_title(row), row.pictures, url_of, row.suggestion) for row in rows)


def single_row(picture: Picture, url_of: UrlOf) -> str:
    return _row(f"1 picture, labelled {quoted(picture.answer)}" if picture.label else "1 picture", [picture], url_of)


def contradictions(groups: Sequence[Sequence[Picture]], url_of: UrlOf) -> str:
    """Draw a row for each picture that has copies in several classes."""
    return "".join(
        _row(f"One picture has several labels: {listed(sorted({each.answer for each in copies}))}", copies[:1], url_of)
        for copies in groups[:CONFUSED_SHOWN]
    )


def _title(row: Row) -> str:
    count = plural(len(row.pictures), "picture")
    if row.is_uncertain:
        return f"{count}, not sure"
    return f"{count}, probably {quoted(row.suggestion)}" if row.suggestion else count


def _row(title: str, pictures: Sequence[Picture], url_of: UrlOf, suggestion: str = "") -> str:
    """Draw a row. The script adds its buttons, because new names appear while it is shown."""
    shown = "".join(
        f'<button type="button" aria-pressed="false" tabindex="{-(number > 1)}" aria-label="Leave out picture {number}"'
        f' data-id="{escape(url_of(picture))}"><img src="{escape(url_of(picture))}" alt="" loading="lazy"></button>'
        for number, picture in enumerate(pictures, 1)
    )
    return (
        f'<article class="row" tabindex="-1" data-suggestion="{_text(suggestion)}"><h3>{_text(title)}</h3>'
        f'<div class="pictures">{shown}</div></article>'
    )


def accuracy(
    review: Review | None,
    last_week: Accuracy | None,
    labels: Counter[str],
    url_of: UrlOf,
    recent: Sequence[int] = (),
    pin_note: str = "",
) -> str:
    counts = ", ".join(f"{quoted(name)} {count:,}" for name, count in labels.most_common())
    lines = [f"Labelled: {counts}."] if labels else []
    if recent:
        unsure, unknown = (recent.count(answer) / len(recent) for answer in (UNSURE_ANSWER, UNKNOWN_ANSWER))
        lines.append(
            f"Of the last {plural(len(recent), 'frame')}, {unsure:.0%} were unsure and {unknown:.0%} unknown. The"
            " camera names no class for those, whereas validation always counts the most likely one."
        )
    if review is None:
        lines.append(
            pin_note or "Label two classes, from several visits each, to see how accurate the predictions are."
        )
        return _paragraphs(lines)
    before = f"A week ago: {last_week}." if last_week else "There is no result from a week ago yet."
    night = f" At night: {review.at_night}." if 0 < review.at_night.pictures < review.accuracy.pictures else ""
    if review.claim:
        now = f"Expect {review.claim}. Now: {review.accuracy}, validated on whole {review.claim.held_back}."
    else:
        now = f"{NOT_KNOWN.capitalize()}: label pictures of another day. Now: {review.accuracy}, on other visits."
    if review.unjudged:
        lines.append(
            f"Not measured until it has another {'day' if review.claim else 'visit'}: {listed(review.unjudged)}."
        )
    rows = (
        _row(_confusion(each), each.pictures[:CONFUSED_SHOWN], url_of, each.answer if each.is_mislabelled else "")
        for each in review.confusions
    )
    return _paragraphs([f"{now}{night} {before}", _advice(review, labels), *lines]) + "".join(rows)


def _advice(review: Review, labels: Counter[str]) -> str:
    if rare := [name for name, count in labels.items() if count < FEW]:
        return f"More labels would help: label at least {FEW} pictures of {', '.join(map(quoted, rare))}."
    if review.gain < ENOUGH_POINTS:
        return "More of the same will hardly help: the second half of your labels added less than one point."
    weakest = quoted(review.accuracy.classes[0].name)
    return f"More labels would help, most of all of {weakest}: the second half added {review.gain:.0f} points."


def _confusion(each: Confusion) -> str:
    count = plural(len(each.pictures), "picture")
    label = quoted(each.label)
    answer = quoted(each.answer)
    if each.is_mislabelled:
        return f"Probably mislabelled: {count} labelled {label}, very much like {answer}"
    return f"{count} of {label} mistaken for {answer}"


def _paragraphs(lines: Sequence[str]) -> str:
    return "".join(f"<p>{_text(line)}</p>" for line in lines)


def _text(text: str) -> str:
    return escape(printable(text))
