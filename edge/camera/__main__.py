"""The camera process. `bitfleet-edge camera` checks the settings, then replaces itself with this smaller one."""

import json
import logging
import os
import signal
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from edge.camera import status
from edge.camera.camera import Camera
from edge.camera.choices import Choices
from edge.camera.launch import SETTINGS
from edge.camera.learning import Learner
from edge.camera.library import Library
from edge.camera.outputs.states import State
from edge.camera.page.keys import Keys
from edge.camera.page.server import serving
from edge.camera.reporting import StatusReporter
from edge.camera.sources.pi import with_view
from edge.camera_config import CameraConfig
from edge.data import DataError
from edge.machine.account import Account
from edge.machine.process_account import ProcessAccount
from edge.storage.files import CAMERA_FOLDER, MEMBERSHIP_FILE, AlreadyRunning, exclusive_lock
from protocol.classifier.confidence import UNKNOWN
from protocol.cli.os_errors import describe
from protocol.cli.text import OneLine, printable

log = logging.getLogger(__name__)


def main() -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(OneLine("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    given = json.loads(os.environ.pop(SETTINGS))
    state_dir, model = Path(given["state_dir"]), Path(given["model"]) if given["model"] else None
    config = CameraConfig.parse(given["camera"])
    try:
        with exclusive_lock(state_dir / CAMERA_FOLDER / "lock"), ExitStack() as stack:
            library, folder = Library(Path(given["data"]), config.keep_bytes), state_dir / CAMERA_FOLDER
            is_alone = partial(_is_alone, state_dir) if given["may_fetch"] else bool
            learner = Learner(library, state_dir, model, given["threads"], is_alone)
            account = stack.enter_context(ProcessAccount(Account(state_dir), learner.timesheet))
            choices = Choices(folder / "choices.json", with_view(config, folder, library.folder))
            with closing(Camera(given["device"], given["fleet"], folder, learner, choices)) as camera:
                _run(camera, state_dir, account)
    except AlreadyRunning:
        sys.exit(f"error: {state_dir}: another camera is running here; stop it, or add this one on its page")
    except (DataError, OSError) as error:
        sys.exit(f"error: {printable(describe(error) if isinstance(error, OSError) else str(error))}")


def _is_alone(state_dir: Path) -> bool:
    return not (state_dir / MEMBERSHIP_FILE).exists()


def _run(camera: Camera, state_dir: Path, account: ProcessAccount) -> None:
    stopping, folder = threading.Event(), state_dir / CAMERA_FOLDER
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())
    with serving(camera, Keys(folder, camera.choices.config.page_key_sha256), folder) as address:
        log.info("the page is at %s; 'bitfleet-edge open' prints a link with a key", address)
        reporter = StatusReporter(state_dir, address)

        def on_tick() -> None:
            account.tick()
            reporter.report(camera, time.monotonic())

        camera.run(stopping, _print_state, on_tick)
    status.clear(state_dir)


def _print_state(state: State) -> None:
    confidence = "" if state.seen in {None, UNKNOWN} else f"{state.confidence:.0%}"
    words = time.strftime("%H:%M:%S"), state.region, state.seen or "no answer", confidence
    with suppress(OSError):  # a closed pipe or a full disk must not stop the answers
        print(printable("  ".join(filter(None, words))), flush=True)


if __name__ == "__main__":
    main()
