"""`--target`, which the commands that write models share."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from bitfleet.common.files.outputs import make_parent_folder, write_outputs
from bitfleet.common.terminal import progress_bar, say_note
from bitfleet.protocol.targets import TARGETS


def _known(target: str) -> str:
    if target.lower() not in TARGETS:
        raise typer.BadParameter(f"{target!r}: expected one of {', '.join(TARGETS)}")
    return target.lower()


TargetOption = Annotated[
    str | None,
    typer.Option(
        "--target",
        parser=_known,
        metavar="NAME",
        help=f"Write files for an accelerator or another runtime: {', '.join(TARGETS)}.",
    ),
]


def write_for(target: str, model: bytes, path: Path, pictures: Path | None) -> dict[str, Any]:
    """Write a model for a target to `path`, with its other files next to it. Return the facts to show."""
    from bitfleet.export.targets import files_for  # noqa: PLC0415 (the aggregator's commands start without ONNX)

    with progress_bar(f"checking for {target}") as progress:
        files, report = files_for(target, model, path, pictures, progress)
    make_parent_folder(path)
    write_outputs(files, notify=say_note)
    return asdict(report)
