"""Replaces the agent with a newer one: check the offer, download, unpack into the free slot, test, then run on trial.

That happens between tasks, or in safe mode. The lifecycle moves from IDLE to UPDATING. The process then stops normally,
and the launcher starts the new agent.

The release key decides whose code runs here (BF-084); the aggregator only distributes bundles.
"""

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from bitfleet.common.text_files import text_of
from bitfleet.edge.agent.context import AgentContext
from bitfleet.edge.agent.slots import BundleRejected, FailedBundle, Slots, contents_of
from bitfleet.edge.connection.downloads import DownloadError, Downloads
from bitfleet.edge.storage.journal import Lifecycle
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.wire.messages import REASON, AgentOffer
from bitfleet.protocol.wire.release import check_release, release_order
from bitfleet.protocol.wire.signing import VerifyKey

log = logging.getLogger(__name__)

SELF_TEST_S: Final = 120.0
"""A Raspberry Pi 3 loads the libraries in ten seconds, or thirty from a slow card."""
POLL_S: Final = 0.2
RETRY_S: Final = 600.0
"""The delay before retrying a failed download."""


@dataclass(frozen=True, slots=True)
class AgentInfo:
    """The state of agent updates. The fields match those of `Birth`."""

    build: str = ""
    agent: bytes = b""
    failed_agent: bytes = b""
    failed_attempt: int = 0
    failure: str = ""


def agent_info(slots: Slots | None, release_key: Path) -> AgentInfo:
    """The state of this device's agent updates; empty if no launcher started it."""
    if slots is None:
        return AgentInfo()
    try:
        read_key(release_key)
        build = contents_of(slots.launch.slot).build
    except BundleRejected as error:
        return AgentInfo(failure=f"takes no agent updates over the air: {error}"[: REASON.limit])
    running = bytes.fromhex(slots.running.digest)
    failed = slots.failed
    return AgentInfo(build, running, bytes.fromhex(failed.digest), failed.attempt, failed.failure[: REASON.limit])


def read_key(path: Path) -> VerifyKey:
    """The public half of the release key, in hex. Raises BundleRejected if it is missing or damaged."""
    try:
        return VerifyKey(bytes.fromhex(text_of(path.read_bytes())))
    except FileNotFoundError as error:
        raise BundleRejected(f"it has no release key in {path}") from error
    except (OSError, ValueError, ProtocolError) as error:
        raise BundleRejected(f"release key {path}: {error}; expected 64 hexadecimal digits") from error


@dataclass(frozen=True)
class Updater:
    """Installs newer agents. `slots` is None if there was no launcher, in which case the agent is never updated."""

    slots: Slots | None
    downloads: Downloads
    release_key: Path
    models: Path

    @property
    def agent_info(self) -> AgentInfo:
        return agent_info(self.slots, self.release_key)

    def wants(self, offer: AgentOffer) -> bool:
        """Return whether the offered agent is neither running nor already tried."""
        if self.slots is None or offer.digest.hex() == self.slots.running.digest:
            return False
        failed = self.slots.failed
        return offer.digest.hex() != failed.digest or offer.attempt > failed.attempt

    def install(self, offer: AgentOffer) -> None:
        """Prepare the offered agent to be tried when the launcher starts next.

        Raises BundleRejected if the bundle is not a release for this device or fails its self-test, which counts as a
        failed attempt. A DownloadError can be retried.
        """
        assert self.slots is not None
        tried = FailedBundle(offer.digest.hex(), offer.attempt)
        try:
            check_release(read_key(self.release_key), offer.digest, offer.signature)
            self._check_fit(offer.version, offer.build)
            bundle = self.downloads.fetch(offer.digest, offer.bundle_bytes)
            try:
                slot = self.slots.unpack(bundle, tried)
            finally:
                bundle.unlink()
            contents = contents_of(slot)
            self._check_fit(contents.version, contents.build)  # again, now with the signed values
            self._test(slot)
        except (BundleRejected, ProtocolError, OSError) as error:
            self.slots.clear()
            self.slots.fail(replace(tried, failure=str(error)))
            raise BundleRejected(f"agent {offer.version} rejected: {error}") from error
        self.slots.arm(slot, tried)

    def _check_fit(self, version: str, build: str) -> None:
        assert self.slots is not None
        running = contents_of(self.slots.launch.slot)
        if build != running.build:
            raise BundleRejected(f"it was built for {build}, expected {running.build}")
        if release_order(version) < release_order(running.version):
            raise BundleRejected(f"version {version} is older than {running.version}, which runs here")

    def _test(self, slot: Path) -> None:
        """Run the self-test of a slot's agent in a separate process."""
        assert self.slots is not None
        path = os.environ["PYTHONPATH"].replace(str(self.slots.launch.slot), str(slot))
        environment = os.environ | {"PYTHONPATH": path, "PYTHONSAFEPATH": "1"}  # never import from the current folder
        command = [sys.executable, "-P", "-m", "edge.updating.self_test", str(self.models)]
        give_up_at = time.monotonic() + SELF_TEST_S
        with TemporaryFile() as log:
            with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=log) as process:
                while process.poll() is None and time.monotonic() < give_up_at:
                    if self.downloads.stop.wait(POLL_S):
                        process.kill()
                        raise DownloadError("stopped before the new agent had tested itself")
                process.kill()
            log.seek(0)
            last = log.read().decode(errors="replace").strip().rpartition("\n")[2]
        if process.returncode:
            raise BundleRejected(f"its self-test ended with {_how(process.returncode)}: {last}")


def _how(code: int) -> str:
    return signal.Signals(-code).name if code < 0 else f"exit code {code}"


class AgentUpdate:
    """Handles offers of newer agents.

    Once `armed` is set, `stop` ends this agent and the launcher starts the new one.
    """

    def __init__(self, context: AgentContext, updater: Updater, stop: Callable[[], None]) -> None:
        self._context = context
        self._stop = stop
        self._device = context.device.name
        self._updater = updater
        self._wanted: AgentOffer | None = None
        self._due_s = time.monotonic()
        self.armed = False

    def on_offer(self, offer: AgentOffer) -> None:
        """Remember the newest offer, unless that agent is already running or has failed on this device."""
        if self._updater.wants(offer):
            self._wanted, self._due_s = offer, time.monotonic()

    def on_contact(self) -> None:
        """End the trial of a new agent. It has reached the aggregator, so it can be replaced again."""
        slots = self._updater.slots
        if slots is not None and slots.on_trial:
            slots.prove()
            log.info("device %s: the new agent passed its trial and is kept", self._device)

    @property
    def ready(self) -> bool:
        """Whether an agent can be installed now. There is no free slot during a trial."""
        slots = self._updater.slots
        return self._wanted is not None and time.monotonic() >= self._due_s and slots is not None and not slots.on_trial

    def start(self) -> None:
        """Download and test the offered agent. The worker must be free, and the agent idle or in safe mode."""
        assert self._wanted is not None
        offer = self._wanted
        self._wanted = None
        log.info("device %s: downloading agent %s", self._device, offer.version)
        self._context.move(Lifecycle.UPDATING)
        self._context.worker.run(lambda: self._updater.install(offer), lambda future: self._on_installed(offer, future))

    def _on_installed(self, offer: AgentOffer, future: Future[None]) -> None:
        self._context.move(Lifecycle.IDLE)
        try:
            future.result()
        except DownloadError as error:
            self._wanted, self._due_s = self._wanted or offer, time.monotonic() + RETRY_S
            self._report_failure(error)
        except (BundleRejected, OSError) as error:
            self._report_failure(error)
            self._context.announce()
        else:
            log.info("device %s: switching to agent %s", self._device, offer.version)
            self.armed = True
            self._stop()

    def _report_failure(self, error: Exception) -> None:
        log.error("device %s: %s", self._device, error)
        self._context.reporter.note = str(error)
