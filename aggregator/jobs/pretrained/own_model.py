"""An ONNX file that bitfleet wrote, as the start of a job."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.pretrained.layout import rungs_below
from bitfleet.export.card_facts import PRETRAINED, PRETRAINED_LICENCE
from bitfleet.export.describe import read_class_names
from bitfleet.export.errors import ExportError
from bitfleet.export.read_back import EIGHT_BITS, ExportedModel, exported_facts, read_back
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import class_list_error
from bitfleet.protocol.classifier.metadata import START_FINE_TUNED, is_fine_tuned
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import needs_training


@dataclass(frozen=True)
class OwnModel:
    """What a file's metadata says. `names` has one for each output, which is empty if the output is unused."""

    path: Path
    network: Architecture
    precision: Precision
    names: tuple[str, ...]
    facts: Mapping[str, str]

    @classmethod
    def at(cls, path: Path | None) -> Self | None:
        """None unless bitfleet wrote this file. Raises StartError if it did, and no job can start from it."""
        model = cls.described(path) if path else None
        if model and (objection := model._objection()):  # noqa: SLF001
            raise StartError(f"start = {str(path)!r}: {objection}")
        return model

    @classmethod
    def described(cls, path: Path) -> Self | None:
        """Like `at`, but raises StartError only if the metadata is malformed."""
        facts = exported_facts(path)
        if not facts:
            return None
        try:
            network = networks.parse(facts["architecture"].replace(",codes=nested", ""))
            names = read_class_names(facts)[: network.classes]
            return cls(path, network, Precision.parse(facts.get("precision", "")), names, facts)
        except (ProtocolError, ExportError) as error:
            raise StartError(f"start = {str(path)!r}: {error}") from error

    def _objection(self) -> str:
        if "target" in self.facts:
            return f"this file is for {self.facts['target']}: expected the exact model that it was made from"
        if self.is_solved and needs_training(self.precision):
            return f"{self.precision} has too few bits to make the other rungs from: expected at least 4"
        wrong = self.classes and class_list_error(self.classes, self.network.classes, spare=True)
        return f"its classes: {wrong}" if wrong else ""

    @property
    def classes(self) -> tuple[str, ...]:
        return tuple(filter(None, self.names))

    @property
    def is_solved(self) -> bool:
        """Whether it has a backbone and a linear classifier, rather than being trained as a whole."""
        return "backbone" in self.facts

    @property
    def is_fine_tuned(self) -> bool:
        return not self.is_solved or is_fine_tuned(self.facts)

    @property
    def credit(self) -> dict[str, str]:
        """The metadata that the job's files inherit."""
        kept = {key: self.facts[key] for key in (PRETRAINED, PRETRAINED_LICENCE) if key in self.facts}
        return kept | ({START_FINE_TUNED: "yes"} if self.is_fine_tuned else {})

    @property
    def rungs(self) -> list[str]:
        """The ladder below a file that is itself a lower rung. Empty if the usual one applies."""
        width = self.network.input_shape[-1]
        known = networks.pretrained_of(self.network.spec)
        usual = known.ladder if known else ()
        own = str(self.precision), width
        if own not in usual[1:] and (self.precision == EIGHT_BITS or self.precision.is_float):
            return []
        return rungs_below(usual, str(self.precision), width)

    def read(self) -> ExportedModel:
        """Raises StartError."""
        try:
            return read_back(self.path.read_bytes())
        except ExportError as error:
            raise StartError(f"start = {str(self.path)!r}: {error}") from error
        except OSError as error:
            raise StartError(f"start = {str(self.path)!r}: {error.strerror}") from error
