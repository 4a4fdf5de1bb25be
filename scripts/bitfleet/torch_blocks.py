"""Groups the layers of `to_torch()` into blocks and stages that are called, as torchvision's are.

The dots in a row's name give the groups: `layer4.0.conv1` is in block 0 of the stage `layer4`.
"""

from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from torch import Tensor, nn


class Row(NamedTuple):
    """A row of the layer table, or a group of rows with the name of its last one.

    Attributes:
        name: the name by which later rows read the output.
        inputs: the names of the outputs that it reads.
        modules: the modules that compute it in turn.
        stages: the output of each stage, if the row is a `Stages`.
    """

    name: str
    inputs: tuple[str, ...]
    modules: tuple[str, ...]
    stages: tuple[str, ...] = ()


class Block(nn.Module):
    """Layers with a shortcut around them."""

    def __init__(self, rows: Sequence[Row]) -> None:
        super().__init__()
        self._rows = list(rows)

    def forward(self, x: Tensor) -> Tensor:
        return run_rows(self, self._rows, x)


class Stages(nn.Sequential):
    """A sequence that can also collect each stage's output, for a side branch that starts in its middle."""

    def forward(self, input: Tensor, stage_outputs: list[Tensor] | None = None) -> Tensor:  # noqa: A002 (PyTorch's name)
        x = input
        for stage in self:
            x = stage(x)
            if stage_outputs is not None:
                stage_outputs.append(x)
        return x


def run_rows(parent: nn.Module, rows: Sequence[Row], x: Tensor) -> Tensor:
    """Call the children of `parent`. They are looked up by name, so any of them can be replaced."""
    outputs = {rows[0].inputs[0]: x}
    for row in rows:
        values = [outputs[name] for name in row.inputs]
        for name in row.modules:
            module = getattr(parent, name)  # PyTorch 2.6 cannot export `get_submodule`
            if row.stages:
                stage_outputs: list[Tensor] = []
                values = [module(*values, stage_outputs=stage_outputs)]
                outputs.update(zip(row.stages, stage_outputs, strict=False))
            else:
                values = [module(*values)]
        outputs[row.name] = values[0]
    return outputs[rows[-1].name]


def add_at(root: nn.Module, path: str, module: nn.Module) -> None:
    """Add a module under a dotted name. Missing parents are placeholders, which `group_rows` replaces."""
    *parents, name = path.split(".")
    parent = root
    for part in parents:
        if not hasattr(parent, part):
            parent.add_module(part, nn.Module())
        parent = parent.get_submodule(part)
    parent.add_module(name, module)


def group_rows(parent: nn.Module, rows: Sequence[Row]) -> list[Row]:
    """Replace the placeholders in `parent` by blocks and stages. Return rows that call only its children."""
    grouped = list[Row]()
    for child, group in groupby(rows, _group_of):
        members = list(group)
        if child is None:
            grouped += members
        else:
            read_outside = {name for row in rows if row not in members for name in row.inputs}
            grouped.append(_replace_placeholder(parent, child, members, read_outside))
    return grouped


def _group_of(row: Row) -> str | None:
    group, dot, _ = row.modules[0].partition(".")
    return group if dot else None


def _replace_placeholder(parent: nn.Module, child: str, members: Sequence[Row], read_outside: set[str]) -> Row:
    placeholder = parent.get_submodule(child)
    relative = [row._replace(modules=tuple(name.partition(".")[2] for name in row.modules)) for row in members]
    rows = group_rows(placeholder, relative)
    names = tuple(row.name for row in rows)
    has_side_branch = not read_outside.isdisjoint(names[:-1])
    module: nn.Module
    if has_side_branch:
        module = Stages()
    elif _is_sequence(placeholder, rows):
        module = nn.Sequential()
    else:
        module = Block(rows)
    vars(module).update(vars(placeholder))  # its children, hooks and mode
    parent.add_module(child, module)
    return Row(names[-1], rows[0].inputs, (child,), names if has_side_branch else ())


def _is_sequence(parent: nn.Module, rows: Sequence[Row]) -> bool:
    called = [name for row in rows for name in row.modules]
    children = [name for name, _ in parent.named_children()]
    return called == children and all(row.inputs == (previous.name,) for previous, row in pairwise(rows))
