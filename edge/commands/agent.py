"""`bitfleet run`, `bitfleet doctor`, and the commands of `bitfleet agent`."""

import json
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer
from rich.console import Console
from rich.progress import track
from rich.text import Text

from bitfleet.common.entry_points import load_installed
from bitfleet.common.files.formats import MARKDOWN, ONNX
from bitfleet.common.files.outputs import open_output, write_output
from bitfleet.common.spelling import spell
from bitfleet.common.start_options import DefaultsOption, UnsetOption
from bitfleet.common.terminal import Cell, Table, console, say, say_note, shown
from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import split_column
from bitfleet.edge.agent import service
from bitfleet.edge.commands.codecs import SHOWN, last_update
from bitfleet.edge.commands.codecs import measure as measure_codec
from bitfleet.edge.commands.doctor import examine
from bitfleet.edge.commands.findings import Finding, Verdict
from bitfleet.edge.commands.options import (
    Aggregator,
    AsJson,
    BudgetOption,
    ConfigFile,
    Data,
    DeviceName,
    Meter,
    Sleep,
    StateDir,
    Token,
)
from bitfleet.edge.commands.starting import check_sleep, own_unless_named, settings_of, start_of, wake, warn_of_budget
from bitfleet.edge.connection.membership import device_key, load_membership
from bitfleet.edge.inference.models import require_classes
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.inference.session import UNTESTED
from bitfleet.edge.measure.meters.choose import Look, probe_meters
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import Config
from bitfleet.edge.settings.finding import find_agent, find_settings, has_installed_agent, installed_state
from bitfleet.edge.storage.files import (
    INSTALLED_SETTINGS,
    MEMBERSHIP_FILE,
    MODELS_FOLDER,
    WORK_FOLDER,
    act_as_owner,
    exclusive_lock,
)
from bitfleet.edge.storage.permissions import Access, access_to, require_access
from bitfleet.edge.system.first_boot import BOOT_FOLDERS, NAME, find_boot_file, take_over
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.plugins import Kind, codec_stages
from bitfleet.protocol.wire.membership import Identity

COLOURS: Final = {Verdict.PASS: "green", Verdict.WARN: "yellow", Verdict.FAIL: "red"}


def meters(config: ConfigFile = None, meter: Meter = None, as_json: AsJson = False) -> None:
    """List this device's energy meters with their accuracy and current reading.

    The class says what a meter covers: 'rail' is the board's power rail, 'package' only the processor, 'gpu' the
    processor and the GPU, and 'wall' the mains socket, including power supply losses. 'model' is an estimate without a
    sensor.

    Examples:
        bitfleet agent meters

        bitfleet agent meters --meter ina219:bus=1,address=0x40,shunt=0.1

        bitfleet agent meters --meter shelly:mqtt://10.0.0.2/shellyplugs-a1b2c3 --json
    """
    looks = probe_meters(find_settings(config, meter=meter).meter)
    if as_json:
        print(json.dumps([look.as_json() for look in looks]))
        return
    if not looks:
        say("no meter: energy is modelled and labelled as such; select a chip or plug with --meter")
        return
    table = Table("meter", "class", "error", "rate", "watts now", "includes")
    for look in looks:
        table.add_row(*_row(look))
    console().print(table)


def _row(look: Look) -> tuple[Cell, ...]:
    what = look.description
    problem = shown(look.problem, "yellow")
    if what is None:
        return look.spec, "", "", "", "", problem
    watts = "–" if look.watts is None else f"{look.watts:.3f} W"
    detail = problem if look.problem else what.includes
    return look.spec, what.accuracy, f"±{what.error_percent:g} %", f"{what.rate_hz:g} Hz", watts, detail


def key(config: ConfigFile = None, state: StateDir = None, device: DeviceName = None) -> None:
    """Print the device's name and public key, as a line to copy into the settings of other devices.

    A secure aggregation helper lists its devices in a file of these lines (helper_roster). A device lists the helpers
    it trusts in the same way (helpers).

    Example:
        ssh pi-hall sudo bitfleet agent key
    """
    settings = settings_of(config, state, device=device)
    settings.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    member = load_membership(settings.state_dir)
    print(Identity(member.device if member else settings.device, device_key(settings.state_dir).public.raw))


def first_boot(
    boot: Annotated[Path | None, typer.Option(help="The boot partition; default: /boot/firmware or /boot.")] = None,
    config: Annotated[
        Path, typer.Option("--config", help="The agent's settings file, which is replaced.")
    ] = INSTALLED_SETTINGS,
) -> None:
    """Apply the settings in bitfleet.toml on the boot partition, then erase the file and its token.

    If the file exists, systemd runs this command before starting the agent. Errors are shown on the console and written
    to bitfleet-error.txt next to the file.

    Example:
        bitfleet agent first-boot --boot /boot/firmware
    """
    folders = BOOT_FOLDERS if boot is None else (boot,)
    file = find_boot_file(folders)
    say(take_over(file, config) if file else f"no {NAME} in {' or '.join(map(str, folders))}: nothing to do")


def run(
    config: ConfigFile = None,
    state: StateDir = None,
    device: DeviceName = None,
    aggregator: Aggregator = None,
    data: Data = None,
    token: Token = None,
    budget: BudgetOption = None,
    inferences: Annotated[
        int | None, typer.Option("--inferences", help="Inferences per day that the budget must cover.")
    ] = None,
    meter: Meter = None,
    training_budget: Annotated[
        float | None,
        typer.Option(
            "--training-budget",
            help="Joules per day for training, sending and receiving. Default: what --budget leaves.",
        ),
    ] = None,
    personal: Annotated[
        bool | None,
        typer.Option("--personal/--no-personal", help="Adapt the fleet's classifier to this site. On by default."),
    ] = None,
    once: Annotated[
        bool,
        typer.Option("--once", help="Synchronize with the fleet if that is due, announce the next time, and exit."),
    ] = False,
    sleep: Sleep = None,
    unset: UnsetOption = None,
    defaults: DefaultsOption = False,
) -> None:
    """Join the fleet if needed, then train and infer until stopped.

    The agent remembers its options and its settings file for the next start.

    Examples:
        bitfleet run --aggregator http://10.0.0.2:8700 --token TOKEN --data ~/pictures

        bitfleet run --config /etc/bitfleet/edge.toml

        bitfleet run --config edge.toml --budget "88Wh for 30 days" --once --sleep 600
    """
    options = {
        "device": device,
        "aggregator": aggregator,
        "data": data,
        "meter": meter,
        "sleep_s": sleep,
        "budget": budget,
        "inferences_per_day": inferences,
        "training_budget_j_per_day": training_budget,
        "personal": personal,
    }
    check_sleep(sleep, once=once)
    if token:
        state = own_unless_named(config, state)
    start = start_of(config, state, options, unset=unset or (), defaults=defaults)
    settings = start.settings
    # On the first start this is probably a typo. Later it may be a share that is not mounted yet.
    if data is not None and not (settings.state_dir / MEMBERSHIP_FILE).exists() and not split_column(data)[0].exists():
        raise DataError(f"--data {data}: no such file or folder")
    warn_of_budget(settings, once=once)
    if once:
        wake(start, token)
    else:
        service.serve(start, token)


def join(
    config: ConfigFile = None,
    state: StateDir = None,
    device: DeviceName = None,
    aggregator: Aggregator = None,
    token: Token = None,
    timeout: Annotated[
        float, typer.Option("--timeout", min=0, help="Seconds to wait for an aggregator that does not respond.")
    ] = 60.0,
) -> None:
    """Join a fleet.

    The device creates its own key and never sends it. The token is erased after use. If the device belongs to another
    fleet, it leaves that fleet.

    A name is reserved for one device until you run 'bitfleet device revoke NAME'. After that, any device can join
    under the name with a new token, for example after you replace the card or the board.

    Example:
        bitfleet agent join --aggregator http://10.0.0.2:8700 --token TOKEN --device pi-kitchen
    """
    is_foreign = has_installed_agent() and access_to(installed_state()) is not Access.FULL
    if is_foreign and aggregator and not (config or state):
        say_note("this joins an agent of your own; for the installed one, use sudo")
        state = own_unless_named(config, state)
    start = start_of(config, state, {"device": device, "aggregator": aggregator})
    membership = service.join(start, token, timeout)
    if membership is not None:
        say(f"device {membership.device} is a member of fleet {membership.fleet}")


def leave(
    config: ConfigFile = None,
    state: StateDir = None,
    new_key: Annotated[
        bool,
        typer.Option("--new-key", help="Remove the device's key too, for example on a copy of another device's disk."),
    ] = False,
) -> None:
    """Leave the fleet: remove the membership, its certificates, the fleet's models and any unsent updates.

    Pictures, settings and measurements are kept. Stop the agent first.

    Examples:
        bitfleet agent leave

        sudo bitfleet agent leave --new-key
    """
    left = service.leave(settings_of(config, state), new_key=new_key)
    if left is None:
        say("this device is not a member of a fleet")
        return
    say(
        f"device {left.device} has left fleet {left.fleet}; its aggregator lists it as offline until an operator"
        f" runs: {spell('revoke', left.device)}"
    )


def withdraw(config: ConfigFile = None, state: StateDir = None) -> None:
    """Withdraw this device's pictures from the fleet, and from then on only run its model. No file is deleted.

    Stop the agent first. When you start it again, the fleet treats the pictures as deleted.

    Example:
        sudo bitfleet agent withdraw
    """
    _, given = find_agent(config, state, {})
    if "data" in given.from_file:
        raise ConfigError(f"{given.file} would name the pictures again at the next start: remove data from it first")
    start = start_of(config, state, {}, unset=["data"])
    if start.settings.data is not None:
        raise ConfigError(f"the camera keeps its pictures in {start.settings.data}: delete them on its page")
    if not (start.settings.state_dir / MEMBERSHIP_FILE).exists():
        raise ConfigError("this device is not a member of a fleet")
    service.withdraw_pictures(start)
    say("the pictures are withdrawn; the fleet learns of that when the agent next starts")


def rollback(config: ConfigFile = None, state: StateDir = None) -> None:
    """Roll back to the previous model. The device rejects the newer one, but installs the fleet's next model.

    Stop the agent first, and start it again afterwards.

    Example:
        sudo bitfleet agent rollback
    """
    settings = settings_of(config, state)
    settings.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    with exclusive_lock(settings.state_dir / "lock"):
        runtime, _ = Runtime.restore(settings.state_dir / MODELS_FOLDER)
        slot = runtime.rollback()
    say(f"runs model version {slot.version} at {with_pixels(slot.precision, slot.network)} again")


def save_model(
    out: Annotated[Path, typer.Argument(help="The ONNX file to write.")],
    config: ConfigFile = None,
    state: StateDir = None,
) -> None:
    """Write the model that this device runs, with its own classifier, as one ONNX file. The agent may be running.

    Example:
        bitfleet agent save-model door.onnx
    """
    state_dir = find_settings(config, state).state_dir
    require_access(state_dir, Access.USER)
    runtime, _ = Runtime.restore(state_dir / MODELS_FOLDER, batch=UNTESTED)
    require_classes(runtime.serving)
    write_output(out, runtime.own_file(), ONNX, notify=say_note)
    slot = runtime.serving.slot
    say(f"wrote {out}: model version {slot.version} at {with_pixels(slot.precision, slot.network)}")


def codecs(
    recipes: Annotated[
        list[str] | None, typer.Argument(help="Recipes to measure; default: one or two of each kind.")
    ] = None,
    config: ConfigFile = None,
    state: StateDir = None,
    as_json: AsJson = False,
) -> None:
    """Compare compression recipes on this device's latest update: size, error and time.

    The aggregator chooses one recipe for the fleet. bpp is bits per parameter, and counts every byte of the payload.
    The error is ‖decoded − update‖²/‖update‖² of the weights; with ef+ before a recipe, it is added to the next update.

    Examples:
        bitfleet agent codecs

        bitfleet agent codecs sign eden:1 ef+stc:0.01 uniform:4+rc --json
    """
    settings = settings_of(config, state)
    update = last_update(settings.state_dir / WORK_FOLDER)
    load_installed(Kind.CODEC)
    chosen = track(recipes or (*SHOWN, *codec_stages()), "measuring", console=Console(stderr=True), transient=True)
    rows = [measure_codec(update, recipe) for recipe in chosen]
    if as_json:
        print(json.dumps([asdict(row) for row in rows]))
        return
    say(update.report.architecture)
    table = Table("recipe", "bytes", "bpp", "error", "encode", "decode")
    for row in rows:
        times = f"{row.encode_ms:.1f} ms", f"{row.decode_ms:.1f} ms"
        table.add_row(row.recipe, f"{row.payload_bytes:,}", f"{row.bpp:.4g}", f"{row.error:.4g}", *times)
    console().print(table)


def doctor(
    config: ConfigFile = None,
    state: StateDir = None,
    device: DeviceName = None,
    aggregator: Aggregator = None,
    data: Data = None,
    meter: Meter = None,
    as_json: AsJson = False,
    report: Annotated[
        Path | None,
        typer.Option(metavar="FILE", dir_okay=False, help="Check the board instead, and write a report in Markdown."),
    ] = None,
) -> None:
    """Check everything the device needs, and suggest a fix for each problem. Exits with 1 if a check fails.

    --report takes a few minutes and needs no fleet. It checks that the kernels are exact, measures the time and energy
    of each default rung and of a training step, and tries the accelerators, the meter and the camera. The report has no
    pictures, names, addresses or secrets, so you can publish it. Stop the agent first for undisturbed figures.

    Examples:
        bitfleet doctor

        bitfleet doctor --aggregator http://10.0.0.2:8700 --json

        bitfleet doctor --report board.md
    """
    if report is not None and data is not None:
        raise typer.BadParameter("--report uses only synthetic pictures", param_hint="--data")
    options = {"device": device, "aggregator": aggregator, "data": data, "meter": meter}
    settings = find_settings(config, state, **options)
    if report is not None:
        findings = _check_board(settings, report)
    elif access_to(settings.state_dir) is Access.FULL:
        findings = examine(settings_of(config, state, **options))
    else:
        findings = examine(settings)
    if as_json:
        print(json.dumps([asdict(finding) for finding in findings]))
    else:
        console().print(_report(findings))
    if any(finding.verdict is Verdict.FAIL for finding in findings):
        raise typer.Exit(1)


def _check_board(settings: Config, path: Path) -> list[Finding]:
    from bitfleet.edge.commands.board_report import findings_of, report_of  # noqa: PLC0415
    from bitfleet.edge.measure.board_check.run import check_board  # noqa: PLC0415 (imports the camera)

    with open_output(path, MARKDOWN, streamed=True) as file:  # now: the state folder's owner may not write there
        act_as_owner(settings.state_dir, group="video")  # as in the camera's service
        results = check_board(settings, partial(say, stderr=True))
        findings = findings_of(results)
        file.write(report_of(results, findings).encode())
    say(f"wrote {path}", stderr=True)
    return findings


def _report(findings: list[Finding]) -> Table:
    table = Table("check", "result", "found", "what to do")
    for finding in findings:
        verdict = Text(finding.verdict, COLOURS[finding.verdict])
        table.add_row(finding.check, verdict, finding.detail, finding.advice)
    return table
