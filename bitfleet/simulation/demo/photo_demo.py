"""The demo of a pretrained fleet: what devices on different budgets learn alone, together, and by fine-tuning."""

import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.records import DeviceChoice, Saving
from bitfleet.aggregator.planner.rungs.advice import describe_savings
from bitfleet.aggregator.planner.waits import Why
from bitfleet.common.files.outputs import write_output
from bitfleet.common.number_formats import plural, span
from bitfleet.common.status_line import status_line
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.measure.quick import present_disturbance
from bitfleet.errors import Error
from bitfleet.evaluation import Evaluation
from bitfleet.export.blas import one_thread
from bitfleet.model import Model, load
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.class_names import same_names
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.model.rungs import RungNamer, parse_rung
from bitfleet.report.pages import model_report
from bitfleet.report.plots import COLOURS, MUTED
from bitfleet.simulation.demo import PREFIX, DemoError, console, name_of, print_results, say
from bitfleet.simulation.demo.dealing import Dealt, count
from bitfleet.simulation.demo.ladder_fleet import INFERENCES_PER_DAY, Ladder, LadderFleet, Step
from bitfleet.simulation.local.photo_fleet import Json, Photographs, infer, link, need_of

# --- The results, as a table for the terminal and as a report ---

STAGES: Final = {"alone": MUTED, "with the fleet": COLOURS[0], "fine-tuned": COLOURS[1]}
HEADERS: Final = (
    *("device", "runs", "alone", "with the\nfleet", "fine-\ntuned"),
    *("budget\nJ/day", "uses\nJ/day", "sent\nMB", "received\nMB"),
)


@dataclass(frozen=True)
class Row:
    """One device. The fields are keys of `--json`; "before" and "after" refer to fine-tuning."""

    name: str
    pictures: int
    classes: int
    precision: str
    pixels: int
    version: int
    reason: str
    percent_alone: float
    percent_before: float
    percent_after: float
    is_trained: bool
    budget_j_per_day: float | None
    needs_j_per_day: float
    energy_source: str
    sent_bytes: int
    received_bytes: int
    update_bytes: int
    update_fp32_bytes: int

    @property
    def percents(self) -> dict[str, float]:
        """The accuracy at each of the `STAGES` that the device's model has reached."""
        reached = [self.percent_alone, self.percent_before]
        if self.is_trained:
            reached.append(self.percent_after)
        return dict(zip(STAGES, reached, strict=False))

    @property
    def cells(self) -> tuple[str, ...]:
        return (
            self.name,
            f"{self.precision.partition('@')[0]}@{self.pixels}",
            *(f"{self.percents[stage]:.0f} %" if stage in self.percents else "-" for stage in STAGES),
            "mains" if self.budget_j_per_day is None else f"{self.budget_j_per_day:,.0f}",
            f"{self.needs_j_per_day:,.0f}",
            f"{self.sent_bytes / 1e6:.0f}",
            f"{self.received_bytes / 1e6:.0f}",
        )


def result_notes(rows: Sequence[Row], tested: Evaluation) -> Iterator[str]:
    sources = " or ".join(sorted({row.energy_source for row in rows}))
    yield "Each device runs a rung: the model at one precision and input size. W4A4@64 is 4 bits, at 64 pixels."
    yield f"Accuracy is on {plural(tested.pictures, 'test picture')}. Alone is without fine-tuning."
    yield f"Energy is {sources}, for {INFERENCES_PER_DAY:,} inferences a day. Spare energy pays for fine-tuning."
    if update_bytes := sum(row.update_bytes for row in rows):
        ratio = sum(row.update_fp32_bytes for row in rows) / update_bytes
        yield f"Updates are 1/{ratio:.0f} of their size at fp32. Each device also downloads every rung."
    for row in rows:
        if len(rows) > 1 and row.percent_after <= row.percent_alone:
            yield f"The fleet does not help {row.name} on these pictures."
        if row.budget_j_per_day is not None and row.needs_j_per_day > row.budget_j_per_day:
            yield f"{row.name} is over its budget: {row.reason}."


def _report(rows: Sequence[Row], remarks: Sequence[str], pictures: Dealt, model: Model, tested: Evaluation) -> str:
    """Return the HTML report. It ends with the mistakes of `model`, which the first device runs."""
    return model_report(
        model,
        tested,
        "photo_demo.html.j2",
        rows=rows,
        headers=HEADERS,
        stages=STAGES,
        notes=remarks,
        dealing=pictures.sentences(),
    )


# --- What a device would learn without the fleet ---
# That is a classifier from only its own pictures, on the same model file.


def _accuracy_alone(file: Path, own: Photographs, tested: Evaluation) -> float:
    """Return the accuracy on the pictures of `tested`. A device with one class would always predict that class."""
    model = FeatureModel(file)
    learned = list(_readable(model, own))
    names_K, labels_N = np.unique([name for name, _ in learned], return_inverse=True)
    true_M = np.array([each.label for each in tested.predictions])
    if len(names_K) < ridge.LEAST_CLASSES:
        return float(np.isin(true_M, names_K).mean())
    test_MI = model.scale.real(np.stack([_codes(model, Path(each.picture)) for each in tested.predictions]))
    with one_thread():
        sums = FeatureSums.of(np.stack([codes_I for _, codes_I in learned]), labels_N, np.zeros_like(labels_N))
        layer_KJ = ridge.solve(sums, float(model.scale.step), roots_of(model.network)).layer_KJ
    names = names_K.tolist()
    labels_M = np.array([names.index(name) if name in names else -1 for name in true_M])
    return LinearClassifier(tuple(names), layer_OJ=layer_KJ).test(test_MI, labels_M).accuracy


def _readable(model: FeatureModel, photographs: Photographs) -> Iterator[tuple[str, UInt8]]:
    for name, files in photographs.items():
        for file in files:
            with suppress(DataError):
                yield name, _codes(model, file)


def _codes(model: FeatureModel, picture: Path) -> UInt8:
    return model.extractor.stored(read_picture(picture, model.network.input_shape)[None])[0]


# --- The demo ---

FOR_DIGITS: Final = Ladder(96, {"W4A4@64": 0.7, "W1A4@32": 0.27})
FOR_PHOTOGRAPHS: Final = Ladder(160, {"W4A4@128": 0.85, "W1A4@64": 0.35})
"""Three of the default rungs. A real fleet's top rung has 224 pixels, which would take minutes longer."""
TRIED: Final = frozenset({Why.UP_TO_DATE, Why.RESTING, Why.SHARES_TRAINING})
"""What a rung reports after a training, or if the top rung decides for it."""


def photo_demo(pictures: Dealt, ladder: Ladder, folder: Path, *, output: Path, broker: str, seed: int) -> Json:
    """Let a fleet in `folder` learn, test its models, and write them and a report to `output`. Raises Error."""
    began_s = time.monotonic()
    shares = {name_of(index): share for index, share in enumerate(pictures.shares)}
    test = folder / "held-back"
    link(test, pictures.test)
    for sentence in pictures.sentences():
        say(sentence)
    if why := present_disturbance():
        say(f"this machine is busy: {why}. Budgets follow from the processor time of a picture")
    tested = cache(lambda file: load(file).evaluate(test))

    @cache
    def alone(name: str, file: Path) -> float:
        return _accuracy_alone(file, shares[name], tested(file))

    with status_line(console, str(Step.START), PREFIX) as progress, ThreadPoolExecutor(1) as background:
        with LadderFleet(folder, progress, ladder.for_devices(len(shares)), len(shares), broker) as fleet:
            for name, share in shares.items():
                fleet.join(name, share, inferences_per_day=INFERENCES_PER_DAY)
            first = _first_answer(load(fleet.first_model()), pictures.test)
            say(f"first prediction, after {span(time.monotonic() - began_s)}: {first}")
            fleet.set_budgets()
            untrained = fleet.untrained_files()
            for name, file in zip(shares, cycle(untrained.values()), strict=False):
                background.submit(alone, name, file)  # on the rung that its budget should lead to
            devices = fleet.fine_tuned()
            progress(str(Step.TESTING), None)
            files = {each["precision"]: fleet.file_of(each) for each in devices.values()}
            rungs = {each["precision"]: each for each in fleet.rungs()}
            updates = [each for each in fleet.api.every("/api/v1/updates") if each["accepted"] and each["loss"]]
            merged = list(_merge_notes(devices, fleet.api.every("/api/v1/rounds"), updates, ladder.with_pixels))
            mains = devices[name_of(0)]
            evaluation = fleet.api.get(f"/api/v1/models/{mains['model_version']}")["evaluation"]
            background.map(tested, files.values())
            *answers, summary = infer(test, "--state", folder / name_of(0))
        background.shutdown()
        rows = []
        for name, device in devices.items():
            rung = device["precision"]
            accuracies = alone(name, untrained[rung]), tested(untrained[rung]).accuracy, tested(files[rung]).accuracy
            rows.append(_row(device, shares[name], rungs[rung], updates, *accuracies))
        top = files[mains["precision"]]
        notes = [
            *result_notes(rows, tested(top)),
            *merged,
            *_rung_notes(devices, rungs, untrained, ladder.with_pixels),
        ]
        report = output / "demo-report.html"
        write_output(report, _report(rows, notes, pictures, load(top), tested(top)).encode())
    print_results(HEADERS, (row.cells for row in rows))
    for note in notes:
        say(note)
    for rung, file in files.items():
        written = load(file).export(output / f"model-{rung}.onnx")
        say(f"{written}: {written.stat().st_size / 1e6:.1f} MB")
    say(f"report: {report}")
    return {
        "devices": list(map(asdict, rows)),
        "evaluation": evaluation,
        "held_back": summary["summary"]["accuracy"],
        "answer": _sample(answers, seed),
    }


def _first_answer(model: Model, test: Photographs) -> str:
    """Describe the answer for the first test picture that is readable."""
    for label, files in test.items():
        for file in files:
            try:
                answer = model.classify(file)
            except Error:
                continue
            return described(
                {"picture": file.name, "label": label, "class": answer.label, "confidence": answer.confidence}
            )
    raise DemoError("none of the test pictures is readable")


def _row(
    device: Json, own: Photographs, rung: Json, updates: Sequence[Json], alone: float, before: float, after: float
) -> Row:
    sent = [each for each in updates if each["device"] == device["id"]]
    return Row(
        name=device["id"],
        pictures=count(own),
        classes=len(own),
        precision=device["precision"],
        pixels=rung["pixels"],
        version=device["model_version"],
        reason=device["reason"],
        percent_alone=100 * alone,
        percent_before=100 * before,
        percent_after=100 * after,
        is_trained=rung["trained"],
        budget_j_per_day=device["limit_j_per_day"],
        needs_j_per_day=device["planned_j_per_day"],
        energy_source=need_of(device).source,
        sent_bytes=device["sent_bytes"],
        received_bytes=device["received_bytes"],
        update_bytes=sum(each["payload_bytes"] for each in sent),
        update_fp32_bytes=sum(each["fp32_bytes"] for each in sent),
    )


def _merge_notes(
    devices: Mapping[str, Json], rounds: Sequence[Json], updates: Sequence[Json], named: RungNamer
) -> Iterator[str]:
    """Say whose updates went into each fine-tuning, and at how many bits those devices run."""
    rungs = {row["number"]: row["rung"] for row in rounds}
    bits = {name: parse_rung(device["precision"]).weight_bits for name, device in devices.items()}
    for rung in sorted({rungs[update["round"]] for update in updates}, reverse=True):
        senders = sorted({update["device"] for update in updates if rungs[update["round"]] == rung})
        names = ", ".join(f"{name} ({bits[name]}-bit)" for name in senders)
        yield f"Fine-tuning {named(rung)} merged updates from {names}."


def _rung_notes(
    devices: Mapping[str, Json], rungs: Mapping[str, Json], files: Mapping[str, Path], named: RungNamer
) -> Iterator[str]:
    """Say what each rung in use saves by its pixels and by its bits, and why it is not fine-tuned if it is not."""
    for name, device in {each["precision"]: each for each in devices.values()}.items():
        savings = DeviceChoice.view(device["decision"]).savings
        sized = Saving(of_file=files[TOP_RUNG].stat().st_size / files[name].stat().st_size)  # instead of an estimate
        choice = DeviceChoice(savings=[each | sized for each in savings if each.precision == name])
        for sentence in describe_savings(choice, named):
            yield f"On {device['id']}, {sentence}"
        activity = rungs[name]["activity"]
        if not rungs[name]["trained"]:
            why = "Validation showed no need, or no gain." if activity["code"] in TRIED else activity["text"]
            yield f"{named(name)} is not fine-tuned. {why}"


def _sample(rows: Sequence[Json], seed: int) -> Json:
    answers = [row for row in rows if "skipped" not in row]
    answer = answers[seed % len(answers)]
    picture = Path(answer["picture"])
    return answer | {"label": picture.parent.name, "picture": str(picture.resolve())}  # not the link, which is removed


def described(answer: Json) -> str:
    """Say what the model takes a picture for, and whether its label agrees."""
    is_right = same_names((answer["label"],), (answer["class"],))
    verdict = "which is correct" if is_right else f"which is wrong: its label is {answer['label']}"
    return f"{answer['picture']}: the model says {answer['class']} ({answer['confidence']:.0%} sure), {verdict}"
