"""A job's setting `thresholds`, which each new version takes into its files."""

import logging

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.classifier.class_names import listed, same_names

log = logging.getLogger("bitfleet.aggregator")


def adopt_setting(context: JobContext) -> None:
    """Store them as an input of the classifier, so that a change leads to a new version."""
    with context.store.transaction() as session:
        if context.job.thresholds:
            entries.THRESHOLDS.put(session, dict(context.job.thresholds))
        else:
            entries.THRESHOLDS.delete(session)


def file_facts(session: JobSession) -> dict[str, str]:
    """A threshold follows its class through renaming. Merged classes get the highest of theirs."""
    wanted = entries.THRESHOLDS.get(session) or {}
    titles = _titles_by_name(session) if wanted else {}
    names = tuple(titles)
    by_title = dict[str, float]()
    unknown = []
    for name, least in wanted.items():
        if (at := same_names((name,), names).get(name)) is None:
            unknown.append(name)
        else:
            title = titles[names[at]]
            by_title[title] = max(least, by_title.get(title, 0.0))
    if unknown:
        log.warning(
            "job %s: the thresholds of %s have no effect, as it has no such class", session.job, listed(unknown)
        )
    return thresholds.as_facts(by_title)


def _titles_by_name(session: JobSession) -> dict[str, str]:
    """Map each name that a class has had to its present one."""
    known = classes.known(session)
    if known is None:
        return {}
    same = classes.joined(session)
    titles = known.classes
    earlier = {name: titles[label] for at, name in enumerate(known.names) if (label := same.get(at, at)) in titles}
    return earlier | {title: title for title in titles.values()}
