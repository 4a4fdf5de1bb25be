"""Commands that list and control rounds, and show their privacy cost."""

import sys
from functools import partial
from typing import Annotated

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.round_results import COLUMNS, RoundResult, rounds_as_csv
from bitfleet.aggregator.api.views import Json, at
from bitfleet.aggregator.api.views.rounds import round_kind, round_state, training_facts, training_state, training_title
from bitfleet.aggregator.commands.console import JobOption, JsonOption, Server, fleet_rung_namer, query, show
from bitfleet.common.number_formats import size
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import Table, say, shown
from bitfleet.protocol.model.rungs import RungNamer


def rounds(
    server: Server,
    as_json: JsonOption = False,
    job: JobOption = "main",
    csv: Annotated[bool, typer.Option("--csv", help="Print each round's loss, accuracy and costs as CSV.")] = False,
) -> None:
    """List rounds with their updates and bytes, and what recent fine-tuning has gained and cost."""
    if csv and as_json:
        raise typer.BadParameter("give either --csv or --json")
    found = server.every(query("/rounds", job=job, results=csv or as_json or None))
    if csv:
        sys.stdout.buffer.write(rounds_as_csv(map(_result, found)).encode())
        return
    show(found, round_table, as_json=as_json)
    if not as_json and found:
        named = fleet_rung_namer(server, job)
        for training in reversed(server.get(query("/trainings", job=job))):
            show(training, partial(_training, named), as_json=False)


def _result(row: Json) -> RoundResult:
    return RoundResult(**{column: row["result"][column] for column in COLUMNS})


def round_table(answer: list[Json]) -> RenderableType:
    table = Table("round", "kind", "state", "base", "updates", "bytes up", "against fp32", "note")
    for row in answer:
        tasks = ", ".join(f"{count} {state}" for state, count in sorted(row["tasks"].items()))
        saved = f"1/{row['update_fp32_bytes'] / row['update_bytes']:.1f}" if row["update_bytes"] else ""
        up = size(row["update_bytes"]) if row["update_bytes"] else ""  # a root does not see the updates of its leaves
        kind = round_kind(row["kind"])
        state = round_state(row["state"], row["ending"])
        note = str(row["summary"])
        table.add_row(str(row["number"]), kind, state, str(row["base_version"]), tasks, up, saved, note)
    return table


def _training(named: RungNamer, training: Json) -> RenderableType:
    title = shown(f"Fine-tuning of {training_title(training, named)}: {training_state(training)}", "bold")
    return Group("", title, *(shown(f"  {label}: {text}") for label, text in training_facts(training, named).items()))


def pause(server: Server, job: JobOption = "main") -> None:
    """Pause rounds until you run 'bitfleet job resume'. The current round will finish."""
    server.post(query("/rounds/pause", job=job))
    say(f"rounds are paused: the current round will finish, and no new round starts until you run '{spell('resume')}'")


def resume(server: Server, job: JobOption = "main") -> None:
    """Resume rounds after a pause, or skip the wait after an aborted or failed round."""
    server.post(query("/rounds/resume", job=job))
    say("resumed: the next round starts as soon as enough devices are ready")


def abort(server: Server, job: JobOption = "main") -> None:
    """Abort the current round, or stop fine-tuning that runs in the background. The model does not change.

    The next round starts after a wait (the setting extension_s, 10 minutes by default), or immediately with
    'bitfleet job resume'. If fine-tuning was aborted, new labels do not wait.
    """
    answer = server.post(query("/rounds/abort", job=job))
    say(f"round {answer['round']} is aborted, and the model stays as it was")
    if answer.get("next_round_at"):
        say(f"the next round starts {at(answer['next_round_at'])}, or immediately with '{spell('resume')}'")


def privacy(*, job: JobOption = "main", server: Server, as_json: JsonOption = False) -> None:
    """Show how much of a job's privacy budget is spent, how much is left, and what the guarantee assumes."""
    show(server.get(query("/privacy", job=job)), privacy_account, as_json=as_json)


def privacy_account(answer: Json) -> RenderableType:
    lines = [Text(answer["summary"], "bold"), *map(shown, filter(None, [answer["meaning"]]))]
    if answer["warning"]:
        lines.append(shown(answer["warning"], "yellow"))
    if answer["assumptions"]:
        lines += [shown("This holds if"), *(shown(f"- {each}") for each in answer["assumptions"])]
    return Group(*lines)
