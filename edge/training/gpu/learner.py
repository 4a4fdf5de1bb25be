"""The `Learner` for a GPU. It has the reference's network, quantizers, methods and optimizers."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from operator import call
from typing import Final

from torch import Tensor

from bitfleet.datasets import Dataset
from bitfleet.edge.training.augmentation import Batch
from bitfleet.edge.training.gpu.graphs import Direct, Pending, Replaying
from bitfleet.edge.training.gpu.pictures import ResidentPictures
from bitfleet.edge.training.reference.trainer import TorchLearner
from bitfleet.edge.training.session import Score
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import Float32

AHEAD: Final = 2
"""How many steps are queued while the host waits for an earlier one."""


class GpuLearner(TorchLearner):
    """Its batches must come from `dataset`. On the device `cpu`, the same step runs without graphs."""

    def __init__(self, task: TrainingTask, base: Mapping[str, Float32], dataset: Dataset, device: str) -> None:
        self._runner = Replaying() if device == "cuda" else Direct()
        follows_pictures = Method.parse(task.method).base == "qat"  # its steps change during a pass
        super().__init__(task, base, device, call if follows_pictures else self._runner.aside)
        self._pictures = ResidentPictures(dataset, device)

    def steps(self, batches: Iterable[Batch]) -> Iterator[Score]:
        queued = deque[Pending]()
        for batch in batches:
            table_NX = self._pictures.table_of(batch)
            queued.append(self._runner.start(self._whole_step, table_NX, self._next_variant(), self.method.generator))
            if len(queued) > AHEAD:
                yield _score(queued.popleft())
        yield from map(_score, queued)

    def _whole_step(self, table_NX: Tensor, variant: int) -> Tensor:
        """Return the mean loss, the correct pictures and all pictures. The loss is NaN if any term is not finite."""
        pictures_NCHW, labels_N = self._pictures.shown(table_NX, self._input_shape(variant))
        result_3 = table_NX.new_full((3,), len(table_NX))
        for term in self._terms(pictures_NCHW, labels_N, variant):
            term.loss.backward()  # type: ignore[no-untyped-call]
            if term.logits is None:
                result_3[0] += 0 * term.loss.detach()
            else:
                result_3[0] = term.loss.detach()
                result_3[1] = (term.logits.argmax(1) == labels_N).sum()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.method.settle()
        return result_3


def _score(pending: Pending) -> Score:
    loss, right, count = pending().tolist()
    return Score(loss * count, int(right), int(count))
