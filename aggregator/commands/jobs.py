"""Commands that list, add and remove jobs, control their rounds, and show their privacy cost."""

import sys
from typing import Annotated, Final
from urllib.parse import quote

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.client import parse, query
from bitfleet.aggregator.api.round_results import rounds_as_csv
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.changes import RoundAnswer
from bitfleet.aggregator.api.views.fleet import JobView, PrivacyView, job_table
from bitfleet.aggregator.api.views.rounds import RoundView, round_table, training_facts, training_state, training_title
from bitfleet.aggregator.commands.console import (
    MAIN,
    JobOption,
    Server,
    display,
    fleet_rung_namer,
    report,
    show,
    show_list,
)
from bitfleet.aggregator.commands.invitation import invitation
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.model_states import TrainingView
from bitfleet.common.spelling import NETWORKS, spell
from bitfleet.common.terminal import say, shown
from bitfleet.protocol.model.rungs import RungNamer

JobArgument = Annotated[str, typer.Argument(help="Name of the job: a–z, 0–9 and -.")]
LOADING_S: Final = 1800.0
"""The aggregator may have to download and prepare a network first, on a slow link and a small board."""


def jobs(server: Server, as_json: JsonOption = False) -> None:
    """List the jobs. Each has its own classes, model and devices."""
    show_list(server.get("/jobs"), JobView, job_table, as_json=as_json)


def add(
    name: JobArgument,
    *,
    group: Annotated[
        list[str] | None, typer.Option(help="A group that works for it; may be repeated.", show_default="its name")
    ] = None,
    network: Annotated[
        str | None, typer.Option(help=f"The pretrained network: {NETWORKS}.", show_default="the main job's")
    ] = None,
    server: Server,
) -> None:
    """Add a job with its own classes and model, and print the line that makes a device join it.

    [bold]bitfleet job add door[/bold]
    """
    request = {"name": name, "groups": group or [], "network": network or ""}
    groups = parse(JobView, server.with_timeout(LOADING_S).post("/jobs", request)).groups
    token = server.join_token(group=groups[0], note=f"for job {name}")
    say(f"Job {name} has the devices of the group {', '.join(groups)}. To add one, run this on it within an hour:")
    for line in invitation(server, token):
        say(line)


def remove(name: JobArgument, server: Server) -> None:
    """Stop a job that was added, and move its devices to the main job. Adding it again resumes it."""
    server.delete(f"/jobs/{quote(name, '')}")
    say(f"job {name} is removed")


# --- rounds ---


def rounds(
    server: Server,
    as_json: JsonOption = False,
    job: JobOption = MAIN,
    csv: Annotated[bool, typer.Option("--csv", help="Print each round's loss, accuracy and costs as CSV.")] = False,
) -> None:
    """List rounds with their updates and bytes, and what recent fine-tuning has gained and cost."""
    if csv and as_json:
        raise typer.BadParameter("give either --csv or --json")
    found = server.every(query("/rounds", job=job, results=csv or as_json or None))
    if csv:
        results = (parse(RoundView, row).result for row in found)
        sys.stdout.buffer.write(rounds_as_csv(filter(None, results)).encode())
        return
    show_list(found, RoundView, round_table, as_json=as_json)
    if found and not as_json:
        named = fleet_rung_namer(server, job)
        for training in reversed(server.read_all(TrainingView, query("/trainings", job=job))):
            display(_training(training, named))


def _training(training: TrainingView, named: RungNamer) -> RenderableType:
    title = shown(f"Fine-tuning of {training_title(training, named)}: {training_state(training)}", "bold")
    return Group("", title, *(shown(f"  {label}: {text}") for label, text in training_facts(training, named).items()))


def pause(server: Server, job: JobOption = MAIN) -> None:
    """Pause rounds until you run 'bitfleet job resume'. If a round is running, it will finish."""
    server.post(query("/rounds/pause", job=job))
    report(outcomes.paused(spell("resume")))


def resume(server: Server, job: JobOption = MAIN) -> None:
    """Resume rounds after a pause, or skip the wait after an aborted or failed round."""
    server.post(query("/rounds/resume", job=job))
    report(outcomes.resumed())


def abort(server: Server, job: JobOption = MAIN) -> None:
    """Abort the current round, or stop fine-tuning that runs in the background. The model does not change.

    The next round starts after a wait (the setting extension_s, 10 minutes by default), or immediately with
    'bitfleet job resume'. If fine-tuning was aborted, new labels do not wait.
    """
    answer = parse(RoundAnswer, server.post(query("/rounds/abort", job=job)))
    report(outcomes.aborted(answer, spell("resume")))


def privacy(*, job: JobOption = MAIN, server: Server, as_json: JsonOption = False) -> None:
    """Show how much of a job's privacy budget is spent, how much is left, and what the guarantee assumes."""
    show(server.get(query("/privacy", job=job)), PrivacyView, privacy_account, as_json=as_json)


def privacy_account(privacy: PrivacyView) -> RenderableType:
    lines = [Text(privacy.summary, "bold"), *map(shown, filter(None, [privacy.meaning]))]
    if privacy.warning:
        lines.append(shown(privacy.warning, "yellow"))
    if privacy.assumptions:
        lines += [shown("This holds if"), *(shown(f"- {each}") for each in privacy.assumptions)]
    return Group(*lines)
