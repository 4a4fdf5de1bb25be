"""What is measured when a model is installed, and when that can be skipped."""

import time
from concurrent.futures import Future
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.commands.edge_support import SPEC, export
from urllib3 import PoolManager

from edge.config import Config
from edge.connection.downloads import Downloads
from edge.daemon._retiming import FIRST_PAUSE_S, Retiming
from edge.daemon.backends import Backends
from edge.daemon.context import Models
from edge.daemon.model_update import REMEASURE_S, ModelUpdate
from edge.inference.runtime import Runtime
from edge.measure.quick import PictureCost
from edge.meters.base import ModelledMeter
from edge.storage.journal import Journal
from protocol.wire.messages import Cost, EnergySource, ModelOffer


class Installer:
    """An agent's `ModelUpdate`, whose worker is the calling thread."""

    def __init__(self, folder: Path) -> None:
        self.downloads = Downloads(folder / "downloads", "http://127.0.0.1:9", PoolManager())
        self.runtime = Runtime(folder / "models")
        self.journal, _ = Journal.open(folder / "journal")
        context = SimpleNamespace(journal=self.journal, worker=self, announce=lambda: None)
        config = Config(state_dir=folder, device="pi", threads=1)
        backends = Backends(config, self.journal, self.runtime, ModelledMeter(), {})
        models = Models(folder / "models", self.runtime, self.downloads)
        self.update = ModelUpdate(context, models, ModelledMeter(), backends)

    def run(self, work, done) -> None:
        future = Future()
        future.set_result(work())
        done(future)

    def install(self, version: int, precision: str) -> Cost:
        model = export(version, precision)
        offer = ModelOffer(version, SPEC, precision, sha256(model).digest(), len(model), "")
        self.downloads.keep(offer.digest, model)
        return self.update.install(offer, self.update.fetch(offer))


def test_a_disturbed_cost_is_measured_again_and_never_rises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    timings = iter([(6.0, "busy"), (9.0, "busy"), (7.0, "")])

    def timed(*_: object) -> PictureCost:
        latency_ms, disturbance = next(timings)
        return PictureCost(latency_ms, latency_ms, latency_ms, EnergySource.MODELLED, disturbance=disturbance)

    monkeypatch.setattr("edge.daemon.model_update.measure_pictures", timed)
    installer = Installer(tmp_path)
    installer.journal.note(costs=(installer.install(1, "W8A8"),))
    for pause_s, expected_ms in ((FIRST_PAUSE_S, 6.0), (2 * FIRST_PAUSE_S, 7.0)):
        assert not installer.update.is_comparison_due
        installer.update._retiming.due_s -= pause_s
        assert installer.update.is_comparison_due
        installer.update.compare()
        assert [cost.latency_ms for cost in installer.journal.record.costs] == [expected_ms]
    assert installer.update._retiming == Retiming()


@pytest.mark.smoke
def test_a_cost_is_measured_once_for_each_precision_until_it_is_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installer = Installer(tmp_path)
    install = installer.install
    first, now_s = install(1, "W8A8"), time.monotonic()
    assert install(2, "W8A8") is first
    assert install(3, "W4A8").precision == "W4A8"
    assert install(4, "W8A8") is first
    monkeypatch.setattr("edge.daemon.model_update.time.monotonic", lambda: now_s + REMEASURE_S)
    assert install(5, "W8A8") is not first
    assert installer.runtime.require_current().version == 5
