"""Count the bytes that devices send and receive, by kind, from joining until their fine-tuned rungs are installed.

    scripts/bench/traffic SETS/meters                        about five minutes
    scripts/bench/traffic SETS/meters --quick                small inputs and a short training
    scripts/bench/traffic SETS/meters --metered              all devices are on metered links
    scripts/bench/traffic SETS/meters --all-runs             go on through the second runs
    scripts/bench/traffic SETS/fruit --label                 what one more label costs, without fine-tuning

Three real agents share the set's `train` pictures, and fine-tune W8A8 and W4A4@96 once each. A latency limit puts the
third on W4A4@96. Relays count their HTTP and MQTT connections with all headers, but without TCP, IP and TLS.
"""

import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Final

from evidence import Bound, Figure, at_most, averaged, measured

from bench import traffic_label
from bench.harness import console, finish, limited, options, scratch
from bench.learning_fleet import METERED_MB
from bench.traffic_fleet import UNREACHABLE_MS, CountedFleet
from bench.traffic_kinds import Kind, Traffic
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.model import load
from bitfleet.protocol.wire.messages import Offer
from bitfleet.simulation.local.photo_fleet import found_in

DEVICES: Final = ("first", "second", "third")
JOB: Final = {
    "min_devices": len(DEVICES),
    "training_share": 0.01,  # the rest after a training outlasts the benchmark
    "min_per_precision": 1,  # a fine-tuned lower rung may be the most accurate one for a while
}
RESTS: Final = 6
"""How often the fleet may seem at rest before both rungs are trained. A busy machine pauses between rounds."""
MB: Final = 1e6
LIMITS_MB: Final = {"received": at_most(15), "sent": at_most(5.5)}
METERED_LIMITS_MB: Final = {"received": at_most(11), "sent": at_most(3)}
"""For the first runs on `meters`, with the default downlink."""


def main() -> None:
    parser = options(__doc__, quick="inputs of 96 and 64 pixels, and a third of the training")
    parser.add_argument("data", type=Path, metavar="SET", help="a folder with train and test")
    parser.add_argument("--pixels", type=int, help="the top rung's input size, which changes no file's size")
    parser.add_argument("--downlink", help="the job's downlink, instead of the default")
    parser.add_argument("--metered", action="store_true", help="put the devices on metered links")
    parser.add_argument("--all-runs", action="store_true", help="do not rest between runs, and wait for the last")
    parser.add_argument("--label", action="store_true", help="measure single labels, a correction and a deletion")
    parser.add_argument("--many", type=int, default=1000, metavar="N", help="then labels beside N pictures (1000)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the fleet's files in this new folder")
    arguments = parser.parse_args()
    if not all((arguments.data / split).is_dir() for split in ("train", "test")):
        parser.error(f"{arguments.data}: expected the folders train and test, as scripts/bench/sets makes them")
    with console.status("the fleet learns"):
        figures = list(_of_labels(arguments) if arguments.label else _measured(arguments))
    finish(arguments, limited(figures, arguments), ["numpy"])


def _of_labels(arguments: Namespace) -> Iterator[Figure]:
    with _fleet(arguments, traffic_label.JOB) as fleet:
        yield from traffic_label.label_costs(fleet, found_in(arguments.data / "train"), arguments.many)


def _measured(arguments: Namespace) -> Iterator[Figure]:
    photographs = found_in(arguments.data / "train")
    limit_mb = METERED_MB if arguments.metered else 0
    job = {**JOB, "training_share": 1.0} if arguments.all_runs else JOB
    with _fleet(arguments, job) as fleet:
        for at, name in enumerate(DEVICES):
            share = {label: files[at :: len(DEVICES)] for label, files in photographs.items()}
            latency_ms = UNREACHABLE_MS if name == DEVICES[-1] else 0
            fleet.join(name, share, max_latency_ms=latency_ms, trainer_threads=1, metered_mb_per_month=limit_mb)
        trainings = list[Offer]()
        for _ in range(RESTS):
            devices = fleet.settled()
            before = trainings
            trainings = fleet.trainings(DEVICES[0])
            may_go_on = arguments.all_runs and len(trainings) > len(before)
            if len({offer.precision for offer in trainings}) > 1 and not may_go_on:
                break
        else:
            sys.exit(f"the fleet did not fine-tune both rungs: {fleet.api.get('/api/v1/status')['activity']}")
        files = {each["precision"]: fleet.file(each["model_version"], each["precision"]) for each in devices.values()}
    yield measured("rounds", len(trainings), "", note="of fine-tuning, for both rungs")
    traffic = fleet.traffic()
    is_limited = arguments.data.name == "meters" and not (arguments.downlink or arguments.all_runs)
    limits = METERED_LIMITS_MB if arguments.metered else LIMITS_MB
    for rung, file in files.items():
        own = [traffic[name] for name in DEVICES if devices[name]["precision"] == rung]
        yield from _by_kind(rung, own, limits if is_limited else {})
        received_mb = fmean(each.received.total() for each in own) / MB
        file_mb = file.stat().st_size / MB
        yield measured(f"{rung}.file", file_mb, "MB")
        yield measured(f"{rung}.received.in_files", received_mb / file_mb, "×", note="of its model file", digits=2)
        yield measured(f"{rung}.accuracy", 100 * load(file).evaluate(arguments.data / "test").accuracy, "%", digits=1)


def _fleet(arguments: Namespace, basic_job: Mapping[str, object]) -> CountedFleet:
    folder = (arguments.keep or scratch()).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    job = {**basic_job, "precisions": [TOP_RUNG, "W4A4@96"]}
    pixels = arguments.pixels
    if arguments.quick:
        job |= {"precisions": [TOP_RUNG, "W4A4@64"], "training_passes": 960, "gather_s": 0}
        pixels = pixels or 96
    if arguments.downlink:
        job["downlink"] = arguments.downlink
    settings = {"start": str(resized_network(folder / "network", pixels))} if pixels else {}
    return CountedFleet(folder, job, settings)


def _by_kind(rung: str, own: Sequence[Traffic], limits: Mapping[str, Bound]) -> Iterator[Figure]:
    ways = {"received": [each.received for each in own], "sent": [each.sent for each in own]}
    for way, counts in ways.items():
        for kind in Kind:
            if any(each[kind] for each in counts):
                yield averaged(f"{rung}.{way}.{kind}", [each[kind] / MB for each in counts], "MB")
        yield averaged(f"{rung}.{way}", [each.total() / MB for each in counts], "MB", limits.get(way))
