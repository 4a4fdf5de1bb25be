"""The agent's main loop: one thread owns the state, and others do whatever is slow or may hang.

All events arrive in one inbox: messages from the aggregator, and the workers' progress and results. Each event is
handled completely, and then `_advance` starts whatever is ready. Only this thread changes the lifecycle state. It does
so through the journal, which writes what a restart needs to disk before the agent acts on it.

After a restart, an update in the outbox is uploaded without training again, and an offer in the journal is resumed
unless its round is over.
"""

import logging
import random
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

from bitfleet.common.memory import release_memory
from bitfleet.common.progress import ProgressLog
from bitfleet.edge.agent.agent_update import AgentUpdate
from bitfleet.edge.agent.assembly import AgentParts
from bitfleet.edge.agent.background_training import BackgroundTraining
from bitfleet.edge.agent.birth import describe
from bitfleet.edge.agent.classes import awaited, learn, open_question
from bitfleet.edge.agent.context import AgentContext, Finished
from bitfleet.edge.agent.evaluation import Evaluator
from bitfleet.edge.agent.file_tester import FileTester
from bitfleet.edge.agent.folder_watch import FolderWatch
from bitfleet.edge.agent.gates import first_closed
from bitfleet.edge.agent.local_update import Trained
from bitfleet.edge.agent.mask_sums import MaskSums
from bitfleet.edge.agent.model_update import ModelUpdate
from bitfleet.edge.agent.offers import has_valid_names
from bitfleet.edge.agent.policy import Demand, demand_of
from bitfleet.edge.agent.power import Activity, WakeSession
from bitfleet.edge.agent.scheduler import Scheduler
from bitfleet.edge.agent.telemetry import Reporter
from bitfleet.edge.agent.training_tasks import TrainingTasks
from bitfleet.edge.agent.uploader import Revoked, Uploader
from bitfleet.edge.connection.failures import JOIN
from bitfleet.edge.connection.join import join_command
from bitfleet.edge.connection.link import Link
from bitfleet.edge.connection.locator import Moved
from bitfleet.edge.connection.mqtt import LinkError
from bitfleet.edge.storage.journal import GATED, Lifecycle
from bitfleet.edge.system.power.schedule import Allowance, Outcome
from bitfleet.edge.system.waiting import Watchdog, for_operator
from bitfleet.edge.training.task import Progress
from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.wire.messages import (
    AgentOffer,
    Birth,
    Classes,
    Log,
    LogRequest,
    MaskRequest,
    Message,
    ModelOffer,
    Need,
    Offer,
    Receipt,
    RoundState,
    ServerState,
    Status,
)
from bitfleet.protocol.wire.tasks import is_background, is_tuning
from bitfleet.protocol.wire.topics import check_name

log = logging.getLogger(__name__)

TICK_S: Final = 1.0
"""The longest wait for an event, because some work starts on a timer."""
RESTING_TICK_S: Final = 10.0
"""The same for a device that saves energy, once no message has come for this long. Telemetry is then never late."""
GATES_EVERY_S: Final = 5.0
AWAY_S: Final = 10.0
"""How long the broker or aggregator may be down before the agent reports it. Both restart occasionally."""
ANSWER_S: Final = 3.0
"""The delay before reporting unknown classes, because the fleet may still add them."""
JOIN_EVERY_S: Final = 60.0
"""The interval between attempts to join an aggregator that has replaced the original one."""
RETRY_S: Final = 10.0
"""How long to wait after an error, such as a full disk, before the agent continues from the journal."""


ENVELOPE_BYTES: Final = 400
"""An upper bound on what the envelope and the request name add to the log lines."""


class TokenAvailable(Exception):
    """Another aggregator has replaced the device's own, and there is a token to join it."""


@dataclass(frozen=True, slots=True)
class _Connected:
    """The link has connected."""


@dataclass(frozen=True, slots=True)
class _Stop:
    """`Agent.stop` was called."""


@dataclass(frozen=True, slots=True)
class _Revoked:
    reason: str


_Event = Message | Lifecycle | Progress | Trained | Finished | _Connected | _Stop | _Revoked | Moved | partial[None]
"""A `partial` is a call that another thread wants made in the agent's thread."""


class Agent:
    """The agent of one device.

    Attributes:
        has_left: whether `run` has returned by itself, to sleep or to spare a metered link.
    """

    def __init__(self, parts: AgentParts, *, rng: random.Random | None = None) -> None:
        device = parts.device
        work = parts.work
        models = parts.models
        health = parts.health
        self._device = device
        self._fleet = parts.fleet
        self._work = work
        self._models = models
        self._health = health
        self._updater = parts.updater
        self._pricing = parts.pricing
        self._journal = device.journal
        rng = rng or random.Random()
        self._progress_log = ProgressLog(log.info, time.monotonic)
        # put() of a SimpleQueue may be called from a signal handler; that of a Queue may deadlock there.
        self._inbox: SimpleQueue[_Event] = SimpleQueue()
        self._link = self._make_link(parts, rng)
        downloads = work.downloads, parts.background_work.downloads, models.downloads
        self._reporter = Reporter(
            device.journal, models.runtime, downloads, self._link, health.waiting, health.recent_log, parts.account
        )
        self._context = AgentContext(device, self._link, self._reporter, self._inbox.put)
        self._uploader = Uploader(self._context, self._context, work, parts.fleet.locator, rng)
        self._training = BackgroundTraining(
            self._context, parts.background_work, models, health, parts.fleet.locator, rng
        )
        self._uploaders = self._uploader, self._training.uploader
        self._tasks = TrainingTasks(self._context, work, models, health, self._uploader)
        self._mask_sums = MaskSums(self._context, work, parts.opened_rounds, self._uploader)
        self._agent_update = AgentUpdate(self._context, parts.updater, self.stop)
        self._model_update = ModelUpdate(self._context, models, parts.backends)
        self._evaluator = Evaluator(self._context, work, models, self._model_update.verify)
        self._folder_watch = FolderWatch(self._context, parts.pictures, time.monotonic, once=health.power.is_once)
        self._scheduler = Scheduler(
            self._context,
            health,
            work.trainer,
            self._uploader,
            self._mask_sums,
            self._agent_update,
            self._model_update,
            self._tasks,
            self._evaluator,
            FileTester(self._context, work, models),
            self._training,
        )
        self._power = health.power
        self._budgeting = health.budgeting
        self._stay: WakeSession | None = None
        self._heard_s = time.monotonic()
        self.has_left = False
        self._watchdog = Watchdog()
        self._resumed = False
        self._logged = ""
        self._join_due_s = time.monotonic() + JOIN_EVERY_S
        self._resume_due_s = self._gates_due_s = self._last_contact_s = self._asked_at_s = time.monotonic()
        self._ask_due_s = time.monotonic()
        self._about_classes = ""
        self._reported_installation = 0

    def run(self) -> bool:
        """Run until `stop` is called or the agent leaves. Returns whether a newer agent should replace this one.

        Raises:
            Revoked: the aggregator has revoked this device.
            TokenAvailable: the device should join again.
            Moved: the device should reconnect at another address.
        """
        with ExitStack() as stack:
            stack.enter_context(self._link)
            stack.enter_context(self._fleet.renewal.watching(lambda: self._link.certificate_rejected, self._on_revoked))
            stack.enter_context(self._fleet.locator.watching(self._is_lost, self._inbox.put, self._on_revoked))
            stack.enter_context(self._health.waiting)
            stack.enter_context(self._folder_watch.listening())
            stack.callback(self._close)
            while not isinstance(event := self._next_event(), _Stop):
                if isinstance(event, Moved) and not self._agent_update.armed:
                    raise event
                self._guarded(event)
                self._watchdog.feed()
                if self._has_finished(event):
                    self.has_left = True
                    break
        return self._agent_update.armed

    def stop(self) -> None:
        """Make `run` report offline, stop the trainer, save its work and return. Thread-safe."""
        self._inbox.put(_Stop())

    def _close(self) -> None:
        """Stop all running work. The journal records where to resume."""
        self._work.downloads.stop.set()
        self._models.downloads.stop.set()
        self._context.worker.close(self._work.trainer.stop)  # repeatedly, as it may be about to start a trainer
        self._work.trainer.stop()
        self._training.close()
        self._context.fetcher.close()
        self._reporter.note_bytes()
        with suppress(OSError):  # a full disk loses no more than a kill does
            self._journal.change()
        self._power.close()

    def _has_finished(self, event: _Event | None) -> bool:
        """Whether an agent that does not stay connected can leave now."""
        now_s = time.monotonic()
        is_for_device = isinstance(event, Offer | ModelOffer | Receipt | Need)  # others never stop in a busy fleet
        if is_for_device:
            self._heard_s = now_s
        if not self._power.sync_s:
            self._stay = None
            return False
        self._stay = self._stay or WakeSession(now_s)
        if is_for_device:
            self._stay.on_message(now_s)
        activity = self._activity()
        outcome = self._stay.outcome(activity, now_s, is_reachable=not self._is_lost())
        if self._power.allowance is Allowance.NOTHING and activity is not Activity.UPDATING:
            outcome = Outcome.QUIET
        if outcome is None:
            return False
        if outcome is Outcome.UNREACHABLE:
            log.warning("device %s: could not reach its fleet, and tries again later", self._device.name)
        self._power.leave(outcome)
        return True

    def _activity(self) -> Activity:
        lifecycle = self._context.lifecycle
        slots = self._updater.slots
        if lifecycle is Lifecycle.UPDATING or self._agent_update.armed or (slots is not None and slots.on_trial):
            return Activity.UPDATING
        is_training = self._training.is_running and demand_of(self._scheduler.foreground) is not Demand.EVERYTHING
        if is_training or (self._context.worker.busy and not self._uploader.is_sending):
            return Activity.WORKING
        is_sending = any(uploader.is_sending for uploader in self._uploaders) and not self._is_lost()
        if is_sending or self._context.fetcher.busy:
            return Activity.TRANSFERRING
        has_updates = any(uploader.next_entry() for uploader in self._uploaders)
        if has_updates or self._models.runtime.current is None:
            return Activity.WAITING
        return Activity.NOTHING

    def _is_lost(self) -> bool:
        link = self._link
        return link.foreign or not (link.connected and link.heard_aggregator and self._uploader.server_online)

    def _on_revoked(self, reason: str) -> None:
        self._inbox.put(_Revoked(reason))

    def _is_resting(self) -> bool:
        saves_energy = self._power.battery.supply.saves_energy or self._budgeting.energy.credit is not None
        if self._stay is not None or not saves_energy:
            return False
        is_idle = self._context.lifecycle is Lifecycle.IDLE and not (
            self._training.is_working or self._scheduler.is_evaluating
        )
        return is_idle and time.monotonic() - self._heard_s > RESTING_TICK_S

    def _next_event(self) -> _Event | None:
        try:
            return self._inbox.get(timeout=RESTING_TICK_S if self._is_resting() else TICK_S)
        except Empty:
            return None

    def _guarded(self, event: _Event | None) -> None:
        """Handle an event and advance; after an error, wait and continue from the journal."""
        try:
            if event is not None:
                self._handle(event)
            self._advance()
        except OSError as error:
            log.error("device %s: %s; waiting for the disk", self._device.name, error)  # noqa: TRY400 (expected)
            self._retry_later()
        except (Revoked, TokenAvailable):
            raise
        except Exception as error:
            slots = self._updater.slots
            if slots is not None and slots.on_trial:
                raise  # the launcher then rolls back to the previous agent
            if repr(error) != self._logged:  # log once, as it may recur every second
                log.exception("device %s: continues from its journal after an error", self._device.name)
            self._logged = repr(error)
            self._retry_later()

    def _retry_later(self) -> None:
        self._resumed, self._resume_due_s = False, time.monotonic() + RETRY_S

    def _handle(self, event: _Event) -> None:  # noqa: C901, PLR0912 (a case for each event)
        match event:
            case Offer():
                self._on_offer(event)
            case RoundState():
                self._tasks.on_round(event)
            case ModelOffer():
                self._model_update.on_offer(event)
                if self._budgeting.on_offer(event):
                    self._context.announce()
            case AgentOffer():
                self._agent_update.on_offer(event)
            case Classes():
                learn(self._device, event.names, event.question, event.fold_order)
            case Need():
                for uploader in self._uploaders:
                    uploader.on_need(event)
            case Receipt():
                self._uploader.on_receipt(event)
                self._training.on_receipt(event)
            case ServerState(online=online, telemetry_s=telemetry_s):
                self._agent_update.on_contact()
                for uploader in self._uploaders:
                    uploader.server_online = online
                    uploader.retry_now()
                self._reporter.repeat_error()
                if online:
                    self._reporter.set_interval(telemetry_s)
                    self._reporter.report_soon()
            case _Connected():
                for uploader in self._uploaders:
                    uploader.retry_now()
                self._reporter.repeat_error()
                self._reporter.report_soon()
            case MaskRequest():
                self._mask_sums.on_request(event)
            case LogRequest(request=request):
                self._send_log(request)
            case _Revoked(reason):
                self._context.move(Lifecycle.REVOKED)
                raise Revoked(f"device {self._device.name}: revoked by its aggregator ({reason})")
            case Lifecycle():
                self._context.move(event)
            case Progress(fraction=fraction):
                self._reporter.progress = fraction
                self._progress_log.update(f"device {self._device.name}: working on its task", fraction)
            case Trained():
                self._tasks.on_trained(event)
            case Finished():
                event.worker.finish(event)
                release_memory()
            case partial():
                event()

    def _on_offer(self, offer: Offer) -> None:
        if not has_valid_names(offer):
            log.warning("device %s: offer dropped: task %r, shard %r", self._device.name, offer.task, offer.shard)
        elif is_background(offer):
            self._tasks.give_way()
            self._training.on_offer(offer, self._tasks.accepted)
        else:
            if is_tuning(offer):
                self._training.cancel()
            self._tasks.on_offer(offer)

    def _send_log(self, request: str) -> None:
        """Answer a log request (BF-111). There is no retry, because the requester only waits a few seconds."""
        with suppress(LinkError, LocalProtocolError):
            topic = self._device.topics.response(self._device.name, check_name(request, "request"))
            room = self._link.chunk_bytes(topic) - ENVELOPE_BYTES
            self._link.send(topic, Log(request, self._health.recent_log.lines(room)))

    def _advance(self) -> None:
        worker = self._context.worker
        self._follow_energy()
        self._ask_for_dropped()
        if not worker.busy and not self._agent_update.armed:
            self._resume()
            if self._resumed:
                self._check_gates()
                if not self._is_resting():  # tasks and the camera check the file before they read it
                    self._model_update.verify_if_due()
                self._model_update.follow_pin()
                self._model_update.follow_backend()
                self._scheduler.take_step()
            if not worker.busy:
                self._work.trainer.stop_if_idle()
        else:
            self._scheduler.steer()
        if self._resumed and not self._agent_update.armed and self._context.lifecycle not in GATED:
            self._model_update.download(self._budgeting.energy)
            self._evaluator.download()
            self._evaluator.look_for_unlabelled(lacks_energy=self._budgeting.energy.is_lacking)
        self._scheduler.advance_training(is_resumed=self._resumed)
        self._scheduler.book()
        self._folder_watch.look()
        self._report_waiting()
        self._reporter.report()

    def _ask_for_dropped(self) -> None:
        """A birth message brings a dropped model offer back. Telemetry does the same for a task."""
        if self._link.has_dropped and time.monotonic() >= self._ask_due_s:
            self._ask_due_s = time.monotonic() + RETRY_S
            with suppress(OSError):
                self._journal.change()  # fails while the disk is full
                self._link.has_dropped = False
                self._context.announce()

    def _follow_energy(self) -> None:
        has_changed = self._power.advance(sum(self._reporter.byte_counts()))
        if self._pricing.advance():
            has_changed = True
            self._reporter.report_soon()  # the aggregator shows the account beside the plan
        if self._budgeting.advance() or has_changed:
            self._context.announce()
        self._reporter.charge = self._power.battery.level
        self._reporter.credit = self._budgeting.energy.credit
        self._folder_watch.saves_energy = self._budgeting.energy.credit is not None

    def _report_waiting(self) -> None:
        """Report what the agent waits for, on the board and in telemetry."""
        if self._link.foreign and time.monotonic() > self._join_due_s and self._device.config.token_path.exists():
            raise TokenAvailable
        if trouble := self._link.trouble:
            self._health.waiting.report(for_operator(trouble.replace(JOIN, join_command(self._device.config))))
            return
        missing = ""
        if not self._link.connected:
            missing = f"broker {self._fleet.address}"
        elif not self._uploader.server_online:
            missing = "the aggregator, which is not connected to its broker"
        if not missing:
            self._last_contact_s = time.monotonic()
            self._report_classes()
        elif time.monotonic() - self._last_contact_s > AWAY_S:
            self._health.waiting.report(missing)

    def _report_classes(self) -> None:
        record = self._journal.record
        configured = self._device.config.classes
        question = open_question(record, configured)
        line = for_operator(question) if question else awaited(record, configured)
        if line != self._about_classes:
            self._about_classes = line
            self._asked_at_s = time.monotonic()
        self._health.waiting.report(line if time.monotonic() - self._asked_at_s >= ANSWER_S else "")

    def _resume(self) -> None:
        """Continue from the journal, after a start or a full disk."""
        if self._resumed or time.monotonic() < self._resume_due_s:
            return
        if self._context.lifecycle not in {Lifecycle.IDLE, *GATED}:
            self._context.move(Lifecycle.IDLE)
        self._uploader.forget()
        self._tasks.pick_up()
        self._resumed = True

    def _check_gates(self) -> None:
        """Apply the gates. Work in progress finishes first."""
        now_s = time.monotonic()
        old = self._context.lifecycle
        if now_s < self._gates_due_s or old not in {Lifecycle.IDLE, *GATED}:
            return
        self._gates_due_s = now_s + GATES_EVERY_S
        closed = first_closed(self._health.gates)
        new = Lifecycle.IDLE if closed is None else closed.state
        if new is old:
            return
        self._reporter.note = "" if closed is None else closed.detail
        if old is not Lifecycle.IDLE:
            self._context.move(Lifecycle.IDLE)
        if new is not Lifecycle.IDLE:
            self._context.move(new)
        self._context.announce()

    def _describe(self, parts: AgentParts, session: int) -> Birth:
        """Repeat all installations until the aggregator is there to read them (BF-311)."""
        is_lost = self._is_lost()
        birth = describe(parts, session, self._link.packet_bytes, 0 if is_lost else self._reported_installation)
        self._reported_installation = birth.installations[-1].number if birth.installations and not is_lost else 0
        return birth

    def _make_link(self, parts: AgentParts, rng: random.Random) -> Link:
        device = parts.device
        fleet = parts.fleet
        work = parts.work
        return Link(
            fleet.address,
            device.name,
            device.topics,
            device.key,
            fleet.server_key,
            device.journal,
            birth=partial(self._describe, parts),
            status=lambda: GATED.get(device.journal.record.lifecycle, Status.ONLINE),
            on_up=lambda: self._inbox.put(_Connected()),
            on_message=self._inbox.put,
            on_piece=work.broadcasts.add_piece,
            precision=device.journal.record.precision,
            max_backoff_s=device.config.max_backoff_s,
            tls=fleet.tls,
            is_copied=fleet.renewal.is_copied,
            rng=rng,
        )
