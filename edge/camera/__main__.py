"""The camera process. `bitfleet camera` checks the settings, then replaces itself with this smaller one."""

import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from bitfleet.common.os_errors import describe
from bitfleet.common.spelling import spell
from bitfleet.common.text import OneLine
from bitfleet.datasets import DataError
from bitfleet.edge.camera import status
from bitfleet.edge.camera.accounting import Accountant, OwnLimit
from bitfleet.edge.camera.camera import Camera, StatusReporter
from bitfleet.edge.camera.choices import Choices
from bitfleet.edge.camera.launch import SETTINGS
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Library
from bitfleet.edge.camera.page.access import Keys, address_of, host_name
from bitfleet.edge.camera.sources.program import with_view
from bitfleet.edge.camera.visits import State
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.storage.files import CAMERA_FOLDER, MEMBERSHIP_FILE, AlreadyRunning, exclusive_lock
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.processor_time import ProcessAccount, Timesheet
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.costs.budget import MAINS, Budget
from bitfleet.protocol.text import printable

log = logging.getLogger(__name__)

_SIGNALS: Final = signal.SIGTERM, signal.SIGINT


def main() -> None:
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        start(json.loads(os.environ.pop(SETTINGS)))
    except KeyboardInterrupt:  # before `start` has its own handler
        sys.exit(128 + signal.SIGINT)


def start(given: Mapping[str, Any]) -> bool:
    """Run the camera until a signal comes, or once if `given` has `sleep_s`. Returns whether all sources worked."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(OneLine("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    state_dir = Path(given["state_dir"])
    model = Path(given["model"]) if given["model"] else None
    config = CameraConfig.parse(given["camera"])
    sleep_s = given.get("sleep_s", 0.0)
    lock = state_dir / CAMERA_FOLDER / "lock"
    try:
        has_run = lock.exists()
        with exclusive_lock(lock), ExitStack() as stack:
            library = Library(Path(given["data"]), config.keep_bytes)
            folder = state_dir / CAMERA_FOLDER
            is_alone = partial(_is_alone, state_dir) if given["may_fetch"] else bool
            learner = Learner(library, state_dir, model, given["threads"], is_alone, config.network)
            device_account = Account(state_dir, keeps_running=not sleep_s)
            if _is_alone(state_dir):  # in a fleet, the agent's settings count
                device_account.state_idle_power(given.get("idle_w", 0.0))
            account = stack.enter_context(ProcessAccount(device_account, Timesheet()))
            account.set_setting_up(active=not ((sleep_s or has_run) and learner.has_model_file))
            limit = OwnLimit(state_dir, Budget.parse(given.get("budget", MAINS)), given.get("battery"), sleep_s)
            choices = Choices(folder / "choices.json", with_view(config, folder, library.folder))
            with closing(Camera(given["device"], given["fleet"], folder, learner, choices, sleep_s)) as camera:
                accountant = Accountant(camera, account, limit, sleeps=given.get("sleeps", False))
                if sleep_s:
                    return _answer_once(camera, state_dir, accountant)
                _run(camera, state_dir, accountant)
    except AlreadyRunning:
        sys.exit(f"error: {state_dir}: another camera is running here; stop it, or add this one on its page")
    except (DataError, OSError) as error:
        sys.exit(f"error: {printable(describe(error) if isinstance(error, OSError) else str(error))}")
    return True


def _is_alone(state_dir: Path) -> bool:
    return not (state_dir / MEMBERSHIP_FILE).exists()


def _run(camera: Camera, state_dir: Path, accountant: Accountant) -> None:
    from bitfleet.edge.camera.page.server import serving  # noqa: PLC0415 (a wake has no page)

    stopping = _on_signal()
    folder = state_dir / CAMERA_FOLDER
    with serving(camera, Keys(folder, camera.choices.config.page_key_sha256), folder) as address:
        log.info("the page is at %s; '%s' prints a link with a key", address, spell("agent open"))
        reporter = StatusReporter(state_dir, address)

        def on_tick() -> None:
            accountant.tick()
            reporter.report(camera, time.monotonic())

        camera.run(stopping, _print_state, on_tick)
    status.clear(state_dir)


def _answer_once(camera: Camera, state_dir: Path, accountant: Accountant) -> bool:
    """Answer, and leave the status for the agent. A signal also cancels the rest of the wake."""
    stopping = _on_signal()
    camera.answer_once(stopping, _print_state, accountant.tick)
    if stopping.is_set():
        sys.exit()
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_DFL)
    for problem in camera.problems:
        log.warning("%s", problem)
    page = address_of(camera.choices.config, host_name())
    status.write(state_dir, status.Status(page, len(camera.learner.library.waiting()), problem=camera.fault))
    return all(view.frame is not None for view in camera.views.values())


def _on_signal() -> threading.Event:
    stopping = threading.Event()
    for number in _SIGNALS:
        signal.signal(number, lambda *_: stopping.set())
    return stopping


def _print_state(state: State) -> None:
    confidence = "" if state.seen in {None, UNKNOWN} else f"{state.confidence:.0%}"
    words = time.strftime("%H:%M:%S"), state.region, state.seen or "no prediction", confidence
    with suppress(OSError):  # a closed pipe or a full disk must not stop the answers
        print(printable("  ".join(filter(None, words))), flush=True)


if __name__ == "__main__":
    main()
