"""A job's setting `thresholds`, which each new version takes into its files."""

from collections.abc import Collection

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.classifier import thresholds
from bitfleet.protocol.classifier.class_names import same_names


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
    by_title = dict[str, float]()
    for name, title in present_names(session, wanted).items():
        by_title[title] = max(wanted[name], by_title.get(title, 0.0))
    return thresholds.as_facts(by_title)


def present_names(session: JobSession, names: Collection[str]) -> dict[str, str]:
    """Return the present name of each class that has, or once had, one of these names."""
    known = classes.known(session) if names else None
    if known is None:
        return {}
    same = classes.joined(session)
    titles = known.classes
    earlier = {name: titles[label] for at, name in enumerate(known.names) if (label := same.get(at, at)) in titles}
    present = earlier | {title: title for title in titles.values()}
    candidates = tuple(present)
    matches = (each for name in names for each in same_names((name,), candidates).items())
    return {name: present[candidates[at]] for name, at in matches}
