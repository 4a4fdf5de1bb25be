"""The parts of the page that the device draws as HTML. All text from users goes through `escape`."""

from collections import Counter
from collections.abc import Callable, Sequence
from html import escape
from typing import Final

from bitfleet.common.number_formats import plural
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.page.rows import Row
from bitfleet.edge.camera.review import Confusion, Review
from bitfleet.protocol.classifier.accuracy import NOT_KNOWN, Accuracy
from bitfleet.protocol.classifier.class_names import listed, quoted
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, UNSURE_ANSWER
from bitfleet.protocol.text import printable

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
    review: Review | None, last_week: Accuracy | None, labels: Counter[str], url_of: UrlOf, recent: Sequence[int] = ()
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
        lines.append("Label two classes, from several visits each, to see how accurate the predictions are.")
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
