"""What the trainings of `learn` have cost. Its aggregator cannot tell: it has a simulated clock and no network."""

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.api.round_words import MORE_PICTURES, UNPROVEN, accuracy_change, training_state
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import TrainingState, TrainingView
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.tables import Round
from bitfleet.edge.system.board import work_mj
from bitfleet.model import Training
from bitfleet.protocol.classifier.gain import Change
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import Offer
from bitfleet.protocol.wire.tasks import is_tuning

_LEAST_ROUND_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Task:
    offer: Offer
    wall_s: float
    cpu_s: float
    sent_bytes: int


class TaskCosts:
    """Times the tasks of one device. With test pictures, the summaries do not ask for pictures to measure a gain."""

    def __init__(self, *, has_test_pictures: bool = False) -> None:
        self._has_test_pictures = has_test_pictures
        self._tasks = list[_Task]()

    def measure(self, work: Callable[[Offer], int], offer: Offer) -> None:
        """Do a task with `work`, which returns the bytes of its update."""
        wall_s = time.monotonic()
        cpu_s = time.process_time()
        sent_bytes = work(offer)
        self._tasks.append(_Task(offer, time.monotonic() - wall_s, time.process_time() - cpu_s, sent_bytes))

    def offers(self, rounds: Collection[int]) -> list[Offer]:
        return [task.offer for task in self._tasks if task.offer.round in rounds]

    def seconds_left(self, context: JobContext, offer: Offer) -> float:
        """Estimate a fine-tuning's remaining time from its last round. 0 if that is unknown, or came from the cache."""
        last = next((task for task in reversed(self._tasks) if is_tuning(task.offer)), None)
        if not is_tuning(offer) or last is None or last.wall_s < _LEAST_ROUND_S:
            return 0.0
        with context.store.reading() as session:
            place = fine_tuning.schedule_of(session.get_one(Round, offer.round))
        following = place.run.second
        rounds = place.rounds - place.done + (following.length * place.rounds if following else 0)
        return rounds * last.wall_s * offer.most_steps / last.offer.most_steps

    def trainings(self, context: JobContext) -> tuple[Training, ...]:
        """Leave out one that was interrupted."""
        with context.store.reading() as session:
            ended = [each for each in recent(session, context) if each.ended_at is not None]
        return tuple(self._training(each, context.job.rung_name) for each in reversed(ended))

    def _training(self, found: TrainingView, named: RungNamer) -> Training:
        rung = found.rungs[0]
        tasks = [each for each in self._tasks if each.offer.round in found.rounds]
        models = {each.offer.newest.digest: each.offer.newest.payload_bytes for each in tasks}
        own = next((each for each in found.results if each.rung == rung), None)
        changes = [f"{named(each.rung)}: {accuracy_change(each.model_dump())}" for each in found.results]
        sentences = changes or [named(rung)]
        sentences[0] += f"; {'second run, ' if found.is_second_run else ''}{training_state(found.model_dump())}"
        is_tested = self._has_test_pictures and found.state is TrainingState.IN_USE
        if found.is_unproven and not is_tested:
            sentences.append(UNPROVEN)
        elif own and own.change is Change.TOO_FEW and not self._has_test_pictures:
            sentences.append(MORE_PICTURES)
        before, after = (own.before, own.after) if own else (None, None)
        if own and own.accuracy_before and own.accuracy_after:
            before = own.accuracy_before.value
            after = own.accuracy_after.value
        return Training(
            rung=rung,
            state=found.state.value,
            losses=tuple(step.loss for step in found.steps if step.loss is not None),
            before=before,
            after=after,
            seconds=sum(each.wall_s for each in tasks),
            energy_mj=work_mj(sum(each.cpu_s for each in tasks)),
            sent_bytes=sum(each.sent_bytes for each in tasks),
            received_bytes=sum(models.values()) + sum(each.offer.held_out_bytes for each in tasks),
            summary=". ".join(sentences),
        )
