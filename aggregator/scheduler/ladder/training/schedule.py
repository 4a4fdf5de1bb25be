"""Store and read a round's place in its run of fine-tuning, which its terms keep."""

from dataclasses import replace

from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.runs import Kind, Run, Schedule
from bitfleet.aggregator.scheduler.tasks.planning import terms_of
from bitfleet.aggregator.storage.job_state import stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.aggregator.transport.leaves.messages import RoundTerms


def with_schedule(terms: RoundTerms, place: Schedule) -> RoundTerms:
    return replace(
        terms,
        rounds=place.rounds,
        rounds_done=place.done,
        rate_share=place.run.rate_share,
        round_passes=place.round_passes,
        run=place.run.kind.value,
        length=place.run.length,
        goes_on=place.run.plans_second,
    )


def of_round(row: Round) -> Schedule:
    """Return a training round's schedule."""
    terms = terms_of(row)
    run = Run(Kind(terms.run), terms.rate_share, terms.goes_on)
    return Schedule(run, terms.rounds, terms.rounds_done, terms.round_passes)


def following(session: JobSession, base: Model) -> Schedule:
    """Return the schedule of the next round for a version that is in training."""
    before = of_round(session.get_one(Round, base.version))
    return replace(before, done=before.done + 1)


def last_rounds(session: JobSession, rung: str, count: int) -> list[Round]:
    """List a rung's newest rounds of training that were merged or have diverged, newest first."""
    after = backbone.first_version(session)
    in_use = versions.released(session).get(rung)
    if in_use is not None and in_use.trained_in:  # it may have returned with its pictures
        after = min(after, min(in_use.trained_in) - 1)
    return stored_rounds.decided_tuning(session, rung, after, count)


def began_at(session: JobSession, row: Round) -> float:
    """A round of training may continue one that was paused."""
    return (session.get(Round, terms_of(row).first_round) or row).opened_at


def own_last_round(session: JobSession, row: Model) -> Round | None:
    """Return the last round that trained a version, unless its layers come from another rung."""
    last = session.get(Round, row.trained_in[-1]) if row.trained_in else None
    return last if last is not None and terms_of(last).rung == row.rung else None
