"""Generate a Markdown model card from a model file and bitfleet's licence. The sections follow the paper.

M. Mitchell et al., "Model Cards for Model Reporting", FAT* 2019, arXiv 1810.03993: details, data, quantitative
analysis by class, use.
"""

import json
import re
from collections.abc import Mapping
from hashlib import sha256
from importlib.metadata import PackageNotFoundError, metadata
from math import nan

from onnx import ModelProto

from bitfleet.common.number_formats import percent
from bitfleet.common.spelling import spell
from bitfleet.common.text import markdown
from bitfleet.export.card_facts import (
    FLEET_ACCURACY,
    FLEET_AGE,
    FLEET_RECORD,
    FLEET_UNTRAINED_SITES,
    FLEET_VALIDATION,
    PRETRAINED,
    PRETRAINED_LICENCE,
    SYNTHETIC,
    accuracy_text,
)
from bitfleet.export.describe import Description, describe, identify, instructions, numbered_classes, read_class_names
from bitfleet.export.errors import ExportError
from bitfleet.export.writer import parse
from bitfleet.protocol.classifier import confidence, flips, site, thresholds
from bitfleet.protocol.classifier.metadata import describe_layers
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import with_pixels


def card(model: bytes, added: Mapping[str, str] | None = None) -> str:
    """Return the model card of a file that bitfleet wrote. `added` is metadata that the file lacks.

    Raises:
        ExportError: the file is not an export, or its metadata contains an invalid number.
    """
    proto = parse(model)
    architecture, precision, facts = identify(proto)
    facts = {**(added or {}), **facts}
    sections = [
        _details(architecture, precision, facts, describe(model), sha256(model).hexdigest()),
        _data(architecture, facts),
        _accuracy(facts),
        _operators(proto),
        _use(architecture, precision, facts),
        _licence(facts),
    ]
    return "\n\n".join("\n".join(section) for section in sections if section) + "\n"


def class_accuracy(facts: Mapping[str, str]) -> list[tuple[int, int]]:
    """Return (correct, total) for each class, or an empty list if no pictures were labelled.

    Raises:
        ExportError: the entry is malformed.
    """
    text = facts.get("class_accuracy", "")
    if not re.fullmatch(r"([0-9]{1,18}/[0-9]{1,18}( |$))*", text):
        raise ExportError(
            f"metadata class_accuracy = {text[:80]!r}: expected correct/total for every class, as in 12/13 9/9"
        )
    pairs = [(int(right), int(shown)) for right, shown in (each.split("/") for each in text.split())]
    if any(right > shown for right, shown in pairs):
        raise ExportError(
            f"metadata class_accuracy = {text[:80]!r}: a class has more correct predictions than pictures"
        )
    return pairs


def _details(
    architecture: Architecture, precision: Precision, facts: Mapping[str, str], found: Description, digest: str
) -> list[str]:
    rows = {
        "architecture": f"`{architecture.spec}`",
        "precision": _bits(architecture, precision),
        "file": f"{found.file_bytes:,} bytes, SHA-256 `{digest}`",
        "round": _round(facts),
        "calibration": "ranges are measured at run time" if architecture.is_frozen else _calibration(precision, facts),
        "cost per picture": f"{found.multiply_adds:,} multiply-adds, {found.bops:,} bit operations",
        "exported by": f"bitfleet {_plain(facts.get('version', '(version unknown)'))}",
    }
    if "backbone" in facts:
        rows["layers"] = describe_layers(facts)
    if least := thresholds.parse(facts):
        each_class = ", ".join(f"{_plain(name)} {confidence:g}" for name, confidence in least.items())
        rows["thresholds"] = f"{each_class}; accuracies are without them"
    if site.DEVICE_KEY in facts:
        has_guesses = facts.get(site.DEVICE_LEARNED_FROM) == site.Source.GUESSES
        pictures = "pictures, including unlabelled ones" if has_guesses else "labelled pictures"
        rows["classifier"] = f"that of device {_plain(facts[site.DEVICE_KEY])}: the fleet's, adapted to its {pictures}"
    table = [f"| {name} | {value} |" for name, value in rows.items()]
    name = with_pixels(str(precision), architecture) if "backbone" in facts else precision
    return [f"# An image classifier at {name}", "", "| | |", "|---|---|", *table]


def _bits(architecture: Architecture, precision: Precision) -> str:
    if precision.is_float:
        return "fp32: floating point throughout"
    activation_bits = min(architecture.activation_bits(scale, precision) for scale in architecture.scales)
    return f"{precision}: {precision.weight_bits}-bit weights, {activation_bits}-bit activations"


def _round(facts: Mapping[str, str]) -> str:
    if "round" not in facts:
        return "unknown: exported manually"
    fleet = f" of fleet {_plain(facts['fleet'])}" if "fleet" in facts else ""
    return f"{_plain(facts['round'])}{fleet}"


def _calibration(precision: Precision, facts: Mapping[str, str]) -> str:
    moments = facts.get("moments", "")
    if "backbone" in facts and precision.is_float:
        return "none: it is not quantized"
    if moments == SYNTHETIC or "backbone" in facts:  # for a backbone, earlier releases wrongly noted "pooled"
        return "on synthetic pictures" + ("; fine-tuning used real ones" if "trained" in facts else "")
    if moments == "calibrated":
        return "after training: steps and moments set from pictures"
    if moments == str(precision):
        return "steps and moments come from the weights file, which was trained or calibrated at this precision"
    if moments.startswith("pooled at "):
        return f"moments of the devices, {_plain(moments)}"
    return f"none: steps and moments are borrowed from {_plain(moments)}" if moments else "unknown"


def _data(architecture: Architecture, facts: Mapping[str, str]) -> list[str]:
    count = facts.get("pictures_checked", "")
    if not count:
        compared = "The file does not record how many pictures it was checked on."
    elif architecture.is_frozen:
        compared = "Its backbone computes partly in floats, so its logits differ a little between processors."
    else:
        kind = f" {_plain(facts['checked_on'])}" if "checked_on" in facts else ""
        how = "equal in every bit" if facts.get("bit_equal") == "true" else "equal, up to floating-point rounding,"
        compared = f"On {_plain(count)}{kind} pictures its logits were {how} to those of the reference implementation."
    names = [_plain(name) for name in read_class_names(facts)]
    classes = sum(map(bool, names)) or architecture.classes
    text = f"It distinguishes {classes} classes{f': {_listed(names)}' if names else ''}."
    if flips.IN_WORDS in facts:
        text += f" {markdown(facts[flips.IN_WORDS][:2000])}"
    elif confidence.SCALE in facts and not _is_float(facts):  # such a file does not note its flips
        text += " Its classifier was fitted without flipped copies of pictures."
    if sites := facts.get(FLEET_UNTRAINED_SITES):
        text += f" It was fine-tuned without the pictures of {_plain(sites)} of the devices that use it."
    if FLEET_AGE in facts:
        text += f" {markdown(facts[FLEET_AGE][:2000])}"
    return ["## Data", "", f"{compared} {text}"]


def _is_float(facts: Mapping[str, str]) -> bool:
    return facts.get("precision") == str(FP32)


def _listed(names: list[str]) -> str:
    """Quote names that would be mistaken for the index before them."""
    return numbered_classes([f"“{name}”" if name[:1].isdigit() else name for name in names])


def _at_device(facts: Mapping[str, str]) -> str:
    counts = re.fullmatch(r"([0-9]{1,18})/([1-9][0-9]{0,17})", facts.get(site.DEVICE_ACCURACY, ""))
    if counts is None:
        return f"Not measured at this device. `{spell('evaluate')}` measures it on labelled pictures."
    correct, pictures = map(int, counts.groups())
    return (
        f"{correct / pictures:.0%} of the device's {pictures} validation pictures, cross-validated on labels alone."
        " Expect less on other days or objects, and use the fleet's common file at other sites."
    )


def _accuracy(facts: Mapping[str, str]) -> list[str]:
    if site.DEVICE_KEY in facts:
        return ["## Accuracy at this precision", "", _at_device(facts)]
    counts = class_accuracy(facts)
    if "learned_accuracy" in facts:
        return ["## Accuracy at this precision", "", *_as_learned(facts["learned_accuracy"])]
    on_devices = []
    if FLEET_ACCURACY in facts:
        figure = _prose(accuracy_text(facts)) or f"{_ratio(facts[FLEET_ACCURACY]):.1%}"
        on_devices = ["", f"{figure}. {_prose(facts.get(FLEET_VALIDATION, ''))}"]
    if "accuracy" not in facts or (FLEET_RECORD in facts and _differs(facts)):
        if on_devices:
            return ["## Accuracy at this precision", *on_devices]
        return ["## Accuracy at this precision", "", _why_no_accuracy(facts)]
    overall = f"{_ratio(facts['accuracy']):.2%} of the test pictures are classified correctly."
    names = dict(enumerate(map(_plain, read_class_names(facts))))
    head = ["", "| class | correct | total | accuracy |", "|---:|---:|---:|---:|"] if counts else []
    rows = [
        f"| {names.get(number, number)} | {right} | {shown} | {_share(right, shown)} |"
        for number, (right, shown) in enumerate(counts)
        if shown or names.get(number, "-")  # an output without a class has an empty name
    ]
    on_test_pictures = [] if FLEET_RECORD in facts else ["", overall]
    return ["## Accuracy at this precision", *on_devices, *on_test_pictures, *head, *rows]


def _why_no_accuracy(facts: Mapping[str, str]) -> str:
    if "backbone" not in facts:
        return "Not evaluated: the pictures had no labels."
    advice = f"`{spell('evaluate')}` measures it on your pictures."
    if _is_float(facts):
        return f"Not measured. This file has the top rung's weights and classifier, without rounding. {advice}"
    export = spell("export --rung NAME")
    return f"Not stated in this file. `{export}` includes it if devices have reported it, and {advice}"


def _differs(facts: Mapping[str, str]) -> bool:
    """Whether the fleet's figure comes from other pictures than those that the file was checked on."""
    return abs(_ratio(facts.get(FLEET_ACCURACY, "")) - _ratio(facts["accuracy"])) > 1e-4


def _as_learned(text: str) -> list[str]:
    """Describe what `bitfleet learn` has found: a summary, and the results by class if it had test pictures."""
    try:
        stated = json.loads(text)
        summary = markdown(f"{stated['summary']}. {stated['advice']}".strip()[:1000])
        rows = [
            f"| {_plain(each['name'])} | {each['right']:d} | {each['pictures']:d} |"
            f" {percent(each['precision'])} | {percent(each['recall'])} |"
            for each in stated.get("by_class", ())
        ]
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise ExportError(f"metadata learned_accuracy = {text[:80]!r}: expected what `learn` writes") from error
    head = ["", "| class | correct | total | precision | recall |", "|---:|---:|---:|---:|---:|"] if rows else []
    return [f"Measured by `{spell('learn')}`: {summary}", *head, *rows]


def _ratio(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = nan
    if not 0 <= value <= 1:
        raise ExportError(f"metadata accuracy = {text[:80]!r}: expected a number from 0 to 1")
    return value


def _share(right: int, shown: int) -> str:
    return f"{right / shown:.1%}" if shown else ""


def _operators(model: ModelProto) -> list[str]:
    nodes = [*model.graph.node, *(node for function in model.functions for node in function.node)]
    nodes += [inner for node in nodes for attribute in node.attribute for inner in attribute.g.node]
    standard = sorted({_plain(node.op_type) for node in nodes if not node.domain})
    own = sorted({_plain(f"{each.domain}.{each.name}") for each in model.functions})
    text = f"Standard ONNX: {', '.join(standard)}."
    if own:
        text += (
            f" And {', '.join(own)}, defined in the file as functions of standard operators: a runtime without kernels"
            " for them computes the same bits, only slower."
        )
    return ["## Operators", "", text]


def _use(architecture: Architecture, precision: Precision, facts: Mapping[str, str]) -> list[str]:
    sentences = instructions(architecture, precision, read_class_names(facts), facts)
    return ["## Use", "", *(f"- {sentence}" for sentence in sentences)]


def _licence(facts: Mapping[str, str]) -> list[str]:
    software = licence()
    text = "" if software is None else f"bitfleet, which wrote this file, is under {software}. "
    return ["## Licence", "", f"{_pretrained(facts)} {text}".strip()]


def _pretrained(facts: Mapping[str, str]) -> str:
    if PRETRAINED not in facts:
        return "The file names no pretrained network. If its weights come from one, that network's licence applies."
    source = f"The weights are derived from the pretrained network {_plain(facts[PRETRAINED])}"
    if stated := facts.get(PRETRAINED_LICENCE):
        return f"{source}, whose licence is {_plain(stated)}. Follow its terms when you share this file."
    return f"{source}, whose licence is not known. Look it up before you share this file."


def licence() -> str | None:
    """The licence of this distribution; None if it is not installed or names none."""
    try:
        package = metadata("bitfleet")
    except PackageNotFoundError:
        return None
    return next((package[name] for name in ("License-Expression", "License") if name in package), None)


def _prose(text: str) -> str:
    """Like `_plain`, but ordinary sentences stay as they are."""
    text = text[:1000]
    return text if re.fullmatch(r"([A-Za-z0-9,'%() ]|\b-|[.:](?!\S))*", text) else markdown(text)


def _plain(text: str) -> str:
    """Truncate untrusted text and escape it for Markdown."""
    return markdown(text[:200])
