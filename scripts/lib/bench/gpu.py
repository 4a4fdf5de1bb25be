"""Measure training on an NVIDIA GPU: the time and memory of its steps, and the accuracy of real fleets that use it.

    scripts/bench/gpu --against CHECKOUT --data SETS/meters SETS/dice --seeds 3 --jobs 8
    scripts/bench/gpu --part steps

It needs PyTorch with CUDA, which BITFLEET_TORCH=torch installs. With the pretrained network in the cache, it uses no
network. Nothing else should use the GPU meanwhile.
"""

from dataclasses import asdict
from pathlib import Path

from evidence import Figure

from bench.gpu_fleets import fleet_figures, outcomes_of
from bench.gpu_steps import step_figures
from bench.harness import finish, limited, options, scratch

PARTS = ("steps", "fleets")


def main() -> None:
    parser = options(__doc__, quick="few steps, and the shortest training")
    parser.add_argument("--part", nargs="+", choices=PARTS, default=PARTS, help="what to measure (both)")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also time the steps of this checkout")
    parser.add_argument("--data", type=Path, nargs="+", default=[], metavar="FOLDER", help="sets of pictures")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="pairs of fleets for each set (1)")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="fleets that run at once (1)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep each outcome here, and reuse those found")
    parser.add_argument("--cpu", action="store_true", help="run the GPU's code on the CPU, to try the benchmark")
    arguments = parser.parse_args()
    if "fleets" in arguments.part and not arguments.data:
        parser.error("the fleets need --data")
    figures = list[Figure]()
    runs = list[object]()
    if "steps" in arguments.part:
        figures += step_figures("cpu" if arguments.cpu else "cuda", arguments.against, quick=arguments.quick)
    if "fleets" in arguments.part:
        trainer = "pytorch" if arguments.cpu else "cuda"
        folder = arguments.keep or scratch()
        pairs = outcomes_of(arguments.data, arguments.seeds, trainer, folder, arguments.jobs, quick=arguments.quick)
        figures += fleet_figures(pairs)
        runs += map(asdict, pairs)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "torch"), runs=runs)
