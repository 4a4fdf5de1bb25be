"""`bitfleet` for typer's `CliRunner`. Unlike the program, it lets the errors of a command reach the test."""

import typer

from bitfleet.cli import find_command

app = typer.Typer(add_completion=False)


@app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []})
def bitfleet(context: typer.Context) -> None:
    find_command(context.args)()
