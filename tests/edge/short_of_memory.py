"""A real process at its memory limit. The limit is set after all imports and, for `install`, once a model runs.

short_of_memory.py MEGABYTES install FOLDER SPEC    offers large.onnx while small.onnx runs
short_of_memory.py MEGABYTES classify ...           runs bitfleet classify with these arguments
"""

import resource
import sys
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import urllib3

import bitfleet.cli
import bitfleet.commands.with_model  # noqa: F401 (what `main` would import under the limit)
from bitfleet.__main__ import main
from bitfleet.edge.agent.backends import Backends
from bitfleet.edge.agent.context import Models
from bitfleet.edge.agent.model_update import ModelUpdate
from bitfleet.edge.connection.downloads import Downloads
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.inference.session import ModelRefused
from bitfleet.edge.measure.meters.base import ModelledMeter
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal
from bitfleet.protocol import networks
from bitfleet.protocol.wire.messages import ModelOffer

UNLIMITED = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)


def limit(megabytes: int) -> None:
    """Allow this much memory beyond what the process uses now."""
    status = Path("/proc/self/status").read_text().splitlines()
    size_bytes = next(int(line.split()[1]) << 10 for line in status if line.startswith("VmSize:"))
    resource.setrlimit(resource.RLIMIT_AS, (size_bytes + (megabytes << 20), resource.RLIM_INFINITY))


def install(megabytes: int, folder: Path, spec: str) -> None:
    """Print the error. The old model must still answer, and the new one must install once memory is available."""
    downloads = Downloads(folder / "downloads", "http://127.0.0.1:9", urllib3.PoolManager())
    runtime = Runtime(folder / "models")
    journal, _ = Journal.open(folder / "journal")
    models = Models(folder / "models", runtime, downloads)
    backends = Backends(Config(folder, "pi", threads=1), journal, runtime, ModelledMeter(), {})
    update = ModelUpdate(SimpleNamespace(journal=journal), models, backends)
    offers = []
    for version, name in enumerate(("small.onnx", "large.onnx"), 1):
        data = (folder / name).read_bytes()
        offer = ModelOffer(version, spec, "W8A8", sha256(data).digest(), len(data), "it fits")
        downloads.keep(offer.digest, data)
        offers.append((offer, downloads.fetch(offer.digest, len(data))))
        del data
    update.install(*offers[0])
    shape = networks.parse(spec).input_shape
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (2, *shape), dtype=np.uint8)
    logits_NC = runtime.infer(pictures_NCHW)
    limit(megabytes)
    try:
        update.install(*offers[1])
    except ModelRefused as error:
        print(error)
    assert runtime.require_current().version == 1
    assert np.array_equal(runtime.infer(pictures_NCHW), logits_NC)
    resource.setrlimit(resource.RLIMIT_AS, UNLIMITED)
    update.install(*offers[1])
    assert runtime.require_current().version == 2


if sys.argv[2] == "install":
    install(int(sys.argv[1]), Path(sys.argv[3]), sys.argv[4])
else:
    for module in (
        "bitfleet.aggregator.commands.option_groups",
        "rich.progress",
        "onnxruntime",
    ):  # the limit is for the model and the pictures
        import_module(module)
    limit(int(sys.argv.pop(1)))
    main()
