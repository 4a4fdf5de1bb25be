"""The options with which a program forgets the settings of its last start (`common.files.remembered`)."""

from typing import Annotated

import typer

UnsetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--unset", metavar="KEY", help="Return a remembered setting, such as data, to its default; repeatable."
    ),
]
DefaultsOption = Annotated[
    bool, typer.Option("--defaults", help="Forget the settings of earlier starts, and use only those given now.")
]
