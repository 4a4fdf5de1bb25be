"""The trainer process of an agent that was told to use PyTorch (`edge.training.preference`)."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from bitfleet.edge.training.agreement import check_agreement
from bitfleet.edge.training.process import has_engine
from bitfleet.edge.training.reference.trainer import TorchLearner, train, use_threads
from bitfleet.edge.training.task import Progress, Send, TrainerError, TrainingResult, Work, answer_with, serve


def answer(request: dict[str, Any], threads: int, send: Send) -> Path | None:
    train_on_device = partial(_train, device=request["torch_device"], compares=request["compares"])
    return answer_with(train_on_device)(request, threads, send)


def _train(work: Work, progress: Callable[[Progress], None], *, device: str, compares: bool) -> TrainingResult:
    use_threads(work.threads)
    if device == "cuda":
        _prepare_cuda()
    if compares:
        if not has_engine():
            raise TrainerError("there is no compiled engine to check it against")
        check_agreement(work, partial(TorchLearner, work.task, work.base, device))
    result = train(work.task, work.base, work.dataset, progress, device)
    for name, value in result.tensors.items():
        if not np.isfinite(value).all():
            raise TrainerError(f"the update of {name} is not finite")
    return result


def _prepare_cuda() -> None:
    if not torch.cuda.is_available():
        raise TrainerError(f"torch {torch.__version__} finds no CUDA device")
    torch.backends.cudnn.allow_tf32 = False  # its 10 bits of mantissa would change the codes of activations


if __name__ == "__main__":
    serve(answer)
