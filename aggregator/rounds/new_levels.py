"""Give a job with a solved classifier the scale of brightness of its devices' pictures (BF-296).

The levels are a part of the architecture. Other levels give other features, so the job moves to them as it would to
another network, and no features or sums are used with the wrong ones.
"""

import logging
from contextlib import suppress
from dataclasses import replace

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, ratings, versions
from bitfleet.aggregator.rounds.new_features import begin_move
from bitfleet.aggregator.scheduler import inherited
from bitfleet.aggregator.storage.job_state import stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.levels import CAPABILITY, Levels, covering
from bitfleet.protocol.networks import with_levels

log = logging.getLogger("bitfleet.aggregator")


def follow_devices(context: JobContext) -> bool:
    """Between rounds, begin a move if the devices' pictures need other levels. Return whether one has begun."""
    if not context.has_new_levels or context.move or not context.fleet.peers.is_alone:
        return False
    with context.store.reading() as session:
        levels = covering(map(_parsed, stored_devices.reported_levels(session)))
        architecture = with_levels(context.job.architecture, levels)
        if levels is None or architecture == context.job.architecture:
            context.has_new_levels = False
            return False
        if obstacle := _obstacle(session):
            _warn_once(context, f"its pictures need the scale of brightness {levels}, but {obstacle}")
            return False
        origin = backbone.origin(session)
    model = replace(context.models.read(origin.digest), architecture=architecture)
    old = context.job
    context.job = replace(old, architecture=architecture)
    try:
        begin_move(context, model, f"the fleet moves to the scale of brightness {levels}")
    except BaseException:
        context.job = old
        raise
    ratings.record_settings(context)
    return True


def _parsed(text: str) -> Levels | None:
    with suppress(Malformed):
        return Levels.parse(text)
    return None


def _obstacle(session: JobSession) -> str:
    """A move keeps neither fine-tuning nor a start file's classifier. One odd picture must not cost those."""
    if any(backbone.is_trained(session, row) for row in versions.released(session).values()):
        return "a change would lose its fine-tuning"
    if inherited.start_classifiers(session):
        return "a change would lose the classifier of its start file"
    if name := stored_devices.member_without(session, CAPABILITY):
        return f"the agent of {name} is too old"
    return ""


def _warn_once(context: JobContext, warning: str) -> None:
    if warning != context.levels_warning:
        context.levels_warning = warning
        log.warning("job %s: %s", context.name, warning)
