"""`bitfleet doctor`. Each check is a function that returns pass, warn or fail, and what to do."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from shlex import quote
from typing import Final

import psutil

from bitfleet.common.entry import install_command
from bitfleet.common.installation import installed_version, is_container_image
from bitfleet.common.memory import usable_memory_bytes
from bitfleet.common.number_formats import plural
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import progress_bar
from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import NEW_PICTURES
from bitfleet.datasets.dataset import NoLabels
from bitfleet.edge.agent.agent_update import agent_info
from bitfleet.edge.agent.backends import fault_of
from bitfleet.edge.agent.classes import awaited, open_question
from bitfleet.edge.agent.pictures import awaits_labels
from bitfleet.edge.agent.preference import LastChoice, Outcome, last_choice, tries_pytorch
from bitfleet.edge.agent.slots import Launch, Slots
from bitfleet.edge.camera import status
from bitfleet.edge.commands.findings import Finding, failure, passed, warning
from bitfleet.edge.commands.fleet_checks import (
    check_aggregator,
    check_broker,
    check_certificate,
    check_clock,
    check_membership,
    check_published_membership,
)
from bitfleet.edge.connection.failures import JOIN
from bitfleet.edge.connection.join import join_command
from bitfleet.edge.connection.membership import KEY_FILE, MembershipError, device_key
from bitfleet.edge.connection.trust import Trust
from bitfleet.edge.inference import providers
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.runtime import Runtime
from bitfleet.edge.measure.meters.base import MeterError
from bitfleet.edge.measure.meters.choose import open_meter, watts_now
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import AUTO, PYTORCH, TORCH_DEVICES, Config
from bitfleet.edge.settings.finding import installed_state
from bitfleet.edge.storage.files import JOURNAL_FILE, MEMBERSHIP_FILE, MODELS_FOLDER
from bitfleet.edge.storage.journal import read_record
from bitfleet.edge.storage.permissions import Access, access_to, how_to_get_access
from bitfleet.edge.system import binaries
from bitfleet.edge.system.binaries import onnxruntime_builds, onnxruntime_version, processor
from bitfleet.edge.system.board import has_nvidia_gpu, read_optional
from bitfleet.edge.system.budget import budget_in_force
from bitfleet.edge.system.first_boot import BOOT_FOLDERS, BootFile, find_boot_file
from bitfleet.edge.system.gpu import NO_CUDA_BUILD, gpu_obstacle
from bitfleet.edge.system.memory import MEGABYTE, MEMORY_LIMIT_ADVICE, limits_memory, memory
from bitfleet.edge.system.power import supply
from bitfleet.edge.system.power.supply import off_watts, own_shortfall
from bitfleet.edge.system.waiting import waiting_file
from bitfleet.edge.training.process import can_train, has_engine
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import listed, match
from bitfleet.protocol.errors import LocalProtocolError
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.operators import operators
from bitfleet.protocol.wire.membership import read_roster

MIN_INFERENCE_MEMORY_BYTES: Final = 128 * MEGABYTE
MIN_TRAINING_MEMORY_BYTES: Final = 512 * MEGABYTE
"""PyTorch itself uses 219 MB. The rest is for the activations of a reduced ResNet18."""
MIN_CLASSIFIER_MEMORY_BYTES: Final = 192 * MEGABYTE
"""Agent and trainer together (`scripts/bench/light`), with a margin. The engine trains small networks in as little."""
MIN_DISK_BYTES: Final = 256 * MEGABYTE
TEGRA_RELEASE: Final = Path("/etc/nv_tegra_release")
L4T_OF_JETPACK_6: Final = 36
L4T_OF_JETPACK_7: Final = 38
JETSON_PYTHON: Final = "/usr/lib/bitfleet-jetson"
_SYSTEMD_FOLDER: Final = Path("/run/systemd/system")
"""Exists if systemd has started this machine."""
_CLASSES_ADVICE: Final = "start the agent and the aggregator, which accepts a new class or asks about it"
_DRIVER_ADVICE: Final = "check that nvidia-smi shows the GPU, and that CUDA_VISIBLE_DEVICES does not hide it"
_GPU_METER_ADVICE: Final = 'use a meter that covers the GPU: on a PC, meter = "nvml"'
METER_ADVICE: Final = (
    f"check its driver, wiring or address, its power and permissions (groups i2c, video); {spell('meters')} lists the"
    ' available meters; meter = "auto" uses the built-in one'
)


def examine(config: Config) -> list[Finding]:
    """Run every check that this user may, in the order of their dependencies."""
    config = replace(config, aggregator=read_record(config.state_dir / JOURNAL_FILE).home(config.aggregator))
    findings = {"boot file": check_boot_file(), "waiting": check_waiting()}
    if config.state_dir == installed_state() and _SYSTEMD_FOLDER.is_dir() and not config.sleep_s:
        findings["service"] = _check_service()
    match access_to(config.state_dir):
        case Access.FULL:
            findings |= _check_everything(config)
        case Access.USER:
            findings |= _check_as_user(config)
        case Access.NONE:
            detail = f"you may not use the agent in {config.state_dir}"
            findings["access"] = failure(detail, how_to_get_access(config.state_dir))
    join = join_command(config)
    return [
        replace(finding, check=check, advice=finding.advice.replace(JOIN, join)) for check, finding in findings.items()
    ]


def _check_board_and_model(config: Config) -> dict[str, Finding]:
    """These checks need none of the agent's private files."""
    return {
        "runtime": check_runtime(),
        "model": check_model(config),
        "memory": check_memory(config),
        "disk": check_disk(config),
        "meter": check_meter(config),
        "clock": check_clock(config),
    }


def _check_as_user(config: Config) -> dict[str, Finding]:
    private = "the key, the certificate, the broker, the pictures, the budget and updates"
    return {
        "access": passed(f"you may use the model; 'sudo {spell('doctor')}' also checks {private}"),
        "membership": check_published_membership(config),
        "aggregator": check_aggregator(config),
        **_check_board_and_model(config),
    }


def _check_everything(config: Config) -> dict[str, Finding]:
    findings = {
        "key": check_key(config),
        "membership": check_membership(config),
        "certificate": check_certificate(Trust(config.state_dir)),
        "aggregator": check_aggregator(config),
        "broker": check_broker(config),
        "data": check_data(config),
        "trainer": check_trainer(config),
        **_check_board_and_model(config),
    }
    if not _is_device(config):
        for check in ("key", "aggregator", "broker", *(() if config.data else ("data",))):
            findings[check] = passed("not needed without a fleet")
        findings["membership"] = passed(f"not a device of a fleet; '{spell('join')}' makes it one")
    if budget_in_force(config.state_dir, config.own_budget).includes_idle:
        findings["budget"] = check_budget(config)
    if config.sleep_s:
        findings["sleep"] = check_sleeping(config)
    if has_nvidia_gpu():
        findings["gpu"] = check_gpu(config)
    if config.helper_least:
        findings["roster"] = check_roster(config)
    if launch := Launch.read():
        findings["agent"] = check_agent(launch, config.release_key)
    return findings


def _is_device(config: Config) -> bool:
    """Whether this machine has joined a fleet, or is meant to."""
    has_state = any((config.state_dir / name).exists() for name in (KEY_FILE, MEMBERSHIP_FILE, JOURNAL_FILE))
    return has_state or bool(config.aggregator) or Launch.read() is not None


def check_boot_file(folders: tuple[Path, ...] = BOOT_FOLDERS) -> Finding:
    """Was the boot partition's file applied, and its token erased? Anybody with the card could read it."""
    if any(os.path.lexists(each) and not os.access(each, os.X_OK, effective_ids=True) for each in folders):
        return passed(f"closed to this user; 'sudo {spell('doctor')}' checks it")
    file = find_boot_file(folders)
    if file is None:
        return passed("none to apply")
    try:
        BootFile.parse(file.read_bytes())
    except (ConfigError, OSError) as error:
        return failure(f"{file}: {error}", f"correct it, then: sudo {spell('first-boot')}")
    advice = f"sudo {spell('first-boot')} says why; is the card full or write-protected?"
    return warning(f"{file} still exists and contains a token", advice)


def check_waiting() -> Finding:
    try:
        line = waiting_file().read_text(encoding="utf-8").strip()
    except FileNotFoundError:
        return passed("for nothing")
    except OSError:
        return warning("the agent is waiting for something", f"'sudo {spell('doctor')}' says for what")
    return warning(line, "see the failed checks")


def _check_service() -> Finding:
    asked = subprocess.run(["systemctl", "is-active", "bitfleet-edge"], capture_output=True, text=True, check=False)  # noqa: S607
    if asked.returncode == 0:
        return passed("the agent is running")
    advice = "sudo systemctl start bitfleet-edge; 'sudo journalctl -u bitfleet-edge' says why it has stopped"
    return warning(f"the agent is {asked.stdout.strip() or 'not running'}, so the model is not updated", advice)


def check_key(config: Config) -> Finding:
    """Is the device's key intact, and readable by its owner only?"""
    path = config.state_dir / KEY_FILE
    if not path.exists():
        return warning(f"none yet in {config.state_dir}", "it is created when the device joins")
    try:
        key = device_key(config.state_dir)
    except (MembershipError, OSError) as error:
        return failure(str(error), "restore the file, or join again under another name")
    mode = path.stat().st_mode & 0o777
    if mode & 0o077:
        return failure(f"{path} has mode {mode:o}", f"chmod 600 {path}")
    return passed(f"public key {key.public.raw.hex()[:16]}…")


def _without_data(config: Config) -> Finding:
    if samples := read_record(config.state_dir / JOURNAL_FILE).samples:
        detail = f"not checked: the agent last had {plural(samples, 'picture')}, but the settings name no folder"
        return warning(detail, "give the agent its --data again")
    return warning("none set: this device only runs inference", "set data to train as well")


def check_data(config: Config) -> Finding:
    if config.data is None:
        return _without_data(config)
    from bitfleet.datasets.source import in_fleet  # noqa: PLC0415
    from bitfleet.datasets.test_split import open_training, state_of_tests  # noqa: PLC0415
    from bitfleet.edge.agent.listing import known_classes, vanished_classes  # noqa: PLC0415 (these import Pillow)

    record = read_record(config.state_dir / JOURNAL_FILE)
    fleet = record.classes or config.classes or ()
    shape = networks.parse(record.architecture).input_shape if record.architecture else None
    try:
        found = open_training(config.data, known_classes(record) or fleet)
        present = replace(record, own_classes=tuple(found.class_names))
        waits_for = awaited(present, config.classes)
        if waits_for and not match(tuple(found.class_names), fleet).index:
            return warning(f"waits for {waits_for}", _CLASSES_ADVICE)
        with progress_bar("reading pictures") as progress:
            labelled = in_fleet(found, config.classes, fleet)
            pictures = labelled.counted(fleet or None, progress=progress, input_shape=shape)
    except DataError as error:
        if isinstance(error, NoLabels) and state_of_tests(config.data, None):
            return warning("only test pictures: this device teaches nothing", "add class folders beside 'test'")
        had_camera = isinstance(error, NoLabels) and (config.data / NEW_PICTURES).is_dir()
        if had_camera or awaits_labels(config, status.read(config.state_dir), error):
            return warning("no picture of the camera has a label yet", f"label some on its page: {spell('agent open')}")
        return failure(str(error), "see docs/guides/pictures.md for the formats")
    counts = dict(zip(pictures.class_names, pictures.counts, strict=True))
    detail = f"{plural(len(pictures), 'picture')}: {', '.join(f'{name} {n}' for name, n in counts.items() if n)}"
    if pictures.notes:
        detail += f"; trains on {', '.join(pictures.notes)}"
    if lacking := [name for name, n in counts.items() if not n]:
        detail += f"; none of {listed(lacking)}"
    asked = open_question(replace(present, classes=fleet), config.classes)
    if vanished := vanished_classes(found, record):
        detail += f"; no longer learned: {listed(vanished)}"
        asked = "; ".join([*found.left_out[:1], *found.remarks[:1], f"put {listed(vanished)} beside the other classes"])
    return _data_finding(detail, asked, waits_for, pictures.skipped)


def _data_finding(detail: str, asked: str, waits_for: str, skipped: Sequence[str]) -> Finding:
    """Warn about what is most urgent."""
    if asked:
        return warning(detail, asked)
    if waits_for:
        return warning(f"{detail}; waits for {waits_for}", _CLASSES_ADVICE)
    if skipped:
        more = f" ({len(skipped) - 1} more)" if len(skipped) > 1 else ""
        return warning(f"{detail}; left out: {skipped[0]}{more}", "repair or remove these files")
    return passed(detail)


def check_roster(config: Config) -> Finding:
    """Does this secure aggregation helper have its own list of the fleet's devices?"""
    path = config.helper_roster
    least = config.helper_least
    if path is None:
        detail = "trusts the aggregator's list of device keys"
        advice = "set helper_roster"
        return warning(detail, f"{advice}: a line for each device, as {spell('key')} prints it")
    try:
        known = len(read_roster(path.read_text(encoding="utf-8")))
    except (OSError, UnicodeDecodeError, LocalProtocolError) as error:
        return failure(f"{path}: {error}", "correct the file: no masks are added up until then")
    if known < least:
        return failure(f"{path} has {known} devices", f"add some, or lower helper_least = {least}")
    return passed(f"{known} devices; each sum covers at least {least}")


def check_trainer(config: Config) -> Finding:
    """What trains here, and does it use the processor's vector instructions?"""
    if tries_pytorch(config.trainer):
        return _check_chosen_trainer(config)
    if has_engine():
        from bitfleet.edge.training.engine.probe import probe  # noqa: PLC0415 (not built everywhere)

        instructions, per_ns = probe()
        detail = f"the engine with {instructions} kernels; a convolution makes {per_ns:.3g} products per nanosecond"
        if config.trainer == AUTO and has_nvidia_gpu():
            detail += f"; the GPU does not train, since {gpu_obstacle()}"
        if instructions == "portable":
            return warning(f"{detail}, which is the slow fallback", "in a virtual machine, enable AVX2 and FMA")
        return passed(detail)
    core = processor()
    found = installed_version("torch")
    if not can_train():
        detail = "neither the compiled engine nor torch is installed: this device can only train the classifier"
        return warning(detail, binaries.HOW_TO_GET_KERNELS)
    if found not in core.torch:
        detail = f"torch {found} on a {core.name}: {core.torch.why}"
        return (warning if config.data is None else failure)(detail, f"pip install 'torch{core.torch}'")
    return warning(
        f"torch {found}, which takes twice the time and more memory than the engine", binaries.HOW_TO_GET_KERNELS
    )


def _check_chosen_trainer(config: Config) -> Finding:
    """Does PyTorch train, and if not, why? Only the agent tries it, because that may crash."""
    for_cuda = TORCH_DEVICES[config.trainer] == "cuda"
    advice = how_to_add_pytorch(f"torch{processor().torch}", for_cuda=for_cuda)
    unused = f'trainer = "{config.trainer}" is not used'
    if for_cuda and (obstacle := gpu_obstacle()):
        remedy = f"uninstall any torch for the CPU, and {advice}" if obstacle == NO_CUDA_BUILD else _DRIVER_ADVICE
        return warning(f"{unused}: {obstacle}", remedy)
    if not for_cuda and find_spec("torch") is None:
        return warning(f"{unused}: PyTorch is not installed", advice)
    return _check_last_choice(last_choice(config), advice, for_cuda=for_cuda)


def _check_last_choice(last: LastChoice | None, advice: str, *, for_cuda: bool) -> Finding:
    tried = "the GPU" if for_cuda else "PyTorch"
    if last is None:
        return passed(f"the agent tries {tried} at its next training")
    if last.outcome is Outcome.FAILED:
        return warning(f"{tried} does not train, because it failed: {last.problem}", f"if that recurs, {advice}")
    if last.outcome is Outcome.COSTS_MORE:
        return passed(f"the CPU did the last training, which cost less there: {last.costs}")
    if last.outcome is Outcome.ON_BUDGET:
        remedy = _GPU_METER_ADVICE if for_cuda else "remove the budget or the setting"
        return warning(f"{tried} does not train, because the device has a budget", remedy)
    return passed(f"{tried} did the last training")


def how_to_add_pytorch(requirement: str, *, for_cuda: bool) -> str:
    """Say how PyTorch is added to this kind of installation, or that it cannot be."""
    is_jetsons = sys.prefix == JETSON_PYTHON
    if ("BITFLEET_LAUNCHER" in os.environ and not is_jetsons) or is_container_image():
        return "cards, the Debian package and containers cannot use PyTorch: remove the setting"
    if for_cuda and _is_l4t_before(L4T_OF_JETPACK_6):
        return "before JetPack 6, a Jetson trains only on the CPU: remove the setting"
    if for_cuda and (is_jetsons or _is_before_jetpack_7()):
        return f"run '{spell('flash jetson')}' with --gpu on the aggregator"
    install = "sudo /opt/bitfleet/bin/pip install" if is_jetsons else install_command()
    return f"restart the agent after running: {install} --upgrade {quote(requirement)}"


def _is_before_jetpack_7() -> bool:
    return _is_l4t_before(L4T_OF_JETPACK_7)


def _is_l4t_before(major: int) -> bool:
    release = re.match(r"# R(\d+)", read_optional(TEGRA_RELEASE))
    return release is not None and int(release[1]) < major


def check_runtime() -> Finding:
    """Does this version of ONNX Runtime run on this processor, and without telemetry?"""
    found = onnxruntime_version()
    wanted = processor().onnxruntime
    if found not in wanted:
        return failure(f"onnxruntime {found}: {wanted.why}", f"pip install 'onnxruntime{wanted}'")
    if len(builds := onnxruntime_builds()) > 1:
        repair = f"uninstall {' and '.join(builds)}, then install only {builds[0]}"
        return warning(f"{' and '.join(builds)} are installed, and overwrite each other's files", repair)
    if cost := binaries.cost_of_missing_kernels():
        return warning(f"bitfleet was installed without compiled kernels: {cost}", binaries.HOW_TO_GET_KERNELS)
    return passed(f"onnxruntime {found}, telemetry off; binary convolutions {operators(found).note}")


def check_model(config: Config) -> Finding:
    """Does the installed model run, and how much memory does it need?"""
    backend = InUse.read(config.state_dir, config.threads)
    runtime, notes = Runtime.restore(config.state_dir / MODELS_FOLDER, threads=backend.threads)
    slot = runtime.current
    if notes:
        return warning("; ".join(notes), "the fleet's next model will replace it")
    if slot is None:
        return passed("none yet: it arrives after the fleet's first round")
    taken = memory()
    detail = (
        f"version {slot.version} at {with_pixels(slot.precision, slot.network)}"
        f" runs on {plural(backend.threads, 'thread')};"
        f" this process uses {taken.now_bytes // MEGABYTE} MB with it,"
        f" {taken.peak_bytes // MEGABYTE} at its peak"
    )
    tried = read_record(config.state_dir / JOURNAL_FILE).backends
    if fault := fault_of([each for each in tried if each.precision == slot.precision]):
        return warning(f"{detail}; {fault}", 'repair its installation and restart the agent, or set provider = "cpu"')
    return passed(detail + (f"; the agent has chosen the provider {backend.provider}" if backend.engine else ""))


def _without_gpu_runtime(unused: str) -> Finding:
    if _is_before_jetpack_7():
        return passed(f"{unused}: before JetPack 7, there is no ready-made runtime for it")
    advice = "install onnxruntime-gpu in place of onnxruntime; see docs/guides/agent.md"
    if sys.prefix == JETSON_PYTHON:
        advice = f"install nvidia-jetpack here, and repeat '{spell('flash jetson')}' on the aggregator"
    return warning(f"{unused}: this build of ONNX Runtime has no provider for it", advice)


def check_gpu(config: Config) -> Finding:
    """Does the agent use the NVIDIA GPU, and if not, why?"""
    unused = "the NVIDIA GPU is not used"
    if config.provider not in {AUTO, *providers.NVIDIA}:
        return passed(f'{unused}, as provider = "{config.provider}" asks')
    if not set(providers.NVIDIA).intersection(providers.installed()):
        return _without_gpu_runtime(unused)
    if (in_use := InUse.read(config.state_dir).provider) in providers.NVIDIA:
        return passed(f"the NVIDIA GPU runs the model, through {in_use}")
    backends = read_record(config.state_dir / JOURNAL_FILE).backends
    tried = [each for each in backends if each.provider in providers.NVIDIA]
    if not tried:
        return passed(f"{unused} yet: the agent tries it when it has a model")
    if all(each.problem for each in tried):
        return warning(f"{unused}: {tried[-1].provider} {tried[-1].problem}", "repair it, and restart the agent")
    advice = f"{spell('explain', config.device)} on the aggregator compares them; the setting provider forces one"
    return warning(f"{unused}: it works, but is not known to be better than the CPU", advice)


def check_memory(config: Config) -> Finding:
    available = min(psutil.virtual_memory().available, usable_memory_bytes())
    trains = config.data is not None
    needs_torch = config.trainer == PYTORCH or (can_train() and not has_engine())
    training = MIN_TRAINING_MEMORY_BYTES if needs_torch else MIN_CLASSIFIER_MEMORY_BYTES
    needed = training if trains else MIN_INFERENCE_MEMORY_BYTES
    detail = f"{available // MEGABYTE} MB available, {needed // MEGABYTE} needed to {'train' if trains else 'infer'}"
    if available < needed:
        return warning(detail, "close other programs, raise the container's limit, or unset data to infer only")
    if not limits_memory():
        return warning(f"{detail}; the kernel does not limit memory", MEMORY_LIMIT_ADVICE)
    return passed(detail)


def check_disk(config: Config) -> Finding:
    """Is the disk writable, with enough space for models and updates?"""
    folder = next(path for path in (config.state_dir, *config.state_dir.parents) if path.exists())
    free = shutil.disk_usage(folder).free
    if os.statvfs(folder).f_flag & os.ST_RDONLY:
        advice = "worn-out SD cards turn read-only: copy your data and replace the card"
        return failure(f"{folder} is read-only", advice)
    detail = f"{free // MEGABYTE} MB free in {folder}, {MIN_DISK_BYTES // MEGABYTE} needed"
    if free < MIN_DISK_BYTES:
        return failure(detail, "free some space, or set state_dir to another disk")
    return passed(detail)


def check_meter(config: Config) -> Finding:
    """Can energy be measured? Reads the meter for a second."""
    spec = config.meter
    with open_meter(spec) as opened:
        what = opened.meter.description
        try:
            watts = watts_now(opened.meter)
        except MeterError as error:
            return warning(str(error), METER_ADVICE)
    notes = "; ".join(opened.notes)
    if watts is not None:
        accuracy = f"{what.accuracy}, ±{what.error_percent:g} %, {what.rate_hz:g} readings a second"
        detail = f"{what.name} ({accuracy}): {watts:.3f} W now; includes {what.includes}"
        return passed(detail + (f"; skipped:  {notes}" if notes else ""))
    if notes and spec != AUTO:
        return warning(f"{notes}; energy will be modelled", METER_ADVICE)
    return passed(f"{what.name}{f' ({notes})' if notes else ''}: energy will be modelled and labelled as such")


def check_budget(config: Config) -> Finding:
    if short := own_shortfall(config, has_timer=config.sleep_s > 0):
        return warning(short.detail, short.advice)
    return passed("more than the board uses without any work")


def check_sleeping(config: Config) -> Finding:
    if problem := supply.sleep_problem(config):
        return warning(problem, "correct that, and restart the board")
    if supply.load_halt() is None:
        advice = "systemctl restart bitfleet-sleep, unless your own timer switches the board off"
        return warning("sleep_s is set, but bitfleet-sleep.service is not running", advice)
    return passed(f"it plans with {off_watts(config):g} W while asleep")


def check_agent(launch: Launch, release_key: Path) -> Finding:
    """Does the device accept agent updates, and did the last one work? The current agent runs either way."""
    found = agent_info(Slots(launch), release_key)
    if not found.build:
        return warning(found.failure, "to allow them, flash the board or build its package with --release-key")
    if found.failure:
        advice = f"the previous agent is running; retry with '{spell('agents resume VERSION')}' on the aggregator"
        return warning(f"a newer one failed here: {found.failure}", advice)
    return passed(f"{launch.slot}, accepts bundles for {found.build}")
