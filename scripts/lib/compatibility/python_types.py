"""Prints, as JSON, the types of the attributes that docs/reference/python.md names. It runs with any release.

    python python_types.py INPUTS    INPUTS is the unpacked `behaviour.INPUTS`

`declared types` are annotations. `types in use` are those of real results, since an annotation that allows `None`
does not say when it occurs.
"""

import ast
import inspect
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import bitfleet

CHECKOUT: Final = next(folder for folder in Path(bitfleet.__file__).parents if (folder / "pyproject.toml").exists())
PAGE: Final = CHECKOUT / "docs" / "reference" / "python.md"
VARYING: Final = frozenset({"cost", "suspect_labels", "mistakes"})
"""What is inside these depends on the machine's meters, or on close calls."""


def documented_names() -> set[str]:
    prose = re.sub(r"(?s)```.*?```", "", PAGE.read_text(encoding="utf-8"))
    return {name for code in re.findall(r"`([^`]+)`", prose) for name in re.findall(r"\w+", code)}


def declared_types(names: set[str]) -> dict[str, str]:
    classes = {name: getattr(bitfleet, name) for name in bitfleet.__all__ if name[0].isupper()}
    return {
        f"{class_name}.{name}": annotation
        for class_name, public in classes.items()
        for base in reversed(public.__mro__)
        if base.__module__.partition(".")[0] not in sys.stdlib_module_names
        for name, annotation in _annotations(base)
        if name in names
    }


def _annotations(public: type) -> Iterator[tuple[str, str]]:
    """Read the source, because the text of an evaluated annotation depends on the version of Python."""
    (definition,) = ast.parse(inspect.getsource(public)).body
    for node in ast.iter_child_nodes(definition):
        match node:
            case ast.AnnAssign(target=ast.Name(id=name), annotation=annotation):
                yield name, ast.unparse(annotation)
            case ast.FunctionDef(name=name, returns=ast.expr() as annotation) if _is_property(node):
                yield name, ast.unparse(annotation)


def _is_property(function: ast.FunctionDef) -> bool:
    return any(ast.unparse(decorator).endswith("property") for decorator in function.decorator_list)


def types_in_use(names: set[str], inputs: Path) -> dict[str, str]:
    picture = min((inputs / "probe").iterdir())
    pictures = inputs / "learned-pictures"
    model = bitfleet.load(inputs / "model.onnx")
    with bitfleet.device(inputs / "kitchen") as installed:
        results = {
            "load()": model,
            "classify()": model.classify(picture),
            "heat_map()": model.heat_map(picture),
            "evaluate()": model.evaluate(pictures),
            "learn()": bitfleet.learn(pictures, start=inputs / "network", rung="W8A8", flips="none"),
            "device()": installed,
        }
        return {path: name for call, result in results.items() for path, name in _types_inside(result, call, names)}


def _types_inside(value: object, path: str, names: set[str]) -> Iterator[tuple[str, str]]:
    if isinstance(value, list | tuple) and value:
        yield from _types_inside(value[0], f"{path}[0]", names)
    elif type(value).__name__ in bitfleet.__all__:
        for name in sorted(names.intersection(dir(value)) - VARYING):
            attribute = getattr(value, name)
            if not callable(attribute):
                yield f"{path}.{name}", _type_name(attribute)
                yield from _types_inside(attribute, f"{path}.{name}", names)


def _type_name(value: object) -> str:
    name = type(value).__name__
    if isinstance(value, dict) and value:
        key, item = next(iter(value.items()))
        return f"{name}[{_type_name(key)}, {_type_name(item)}]"
    if isinstance(value, list | tuple) and value:
        return f"{name}[{_type_name(value[0])}]"
    return name


def main() -> None:
    names = documented_names()
    types = {"declared types": declared_types(names), "types in use": types_in_use(names, Path(sys.argv[1]))}
    print(json.dumps({kind: [dict(sorted(by_name.items()))] for kind, by_name in types.items()}))


if __name__ == "__main__":
    main()
