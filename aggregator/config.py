"""The aggregator's settings: read once, from defaults, a TOML file, the environment and the command line.

Later sources win, and `aggregator.server.starting` adds those of the last start.
A wrong value stops the program with the key, the value and what was expected.

    fleet = "greenhouse"
    start = "weights.bf"                 # from bitfleet model adopt
    state_dir = "/var/lib/bitfleet"
    http_host = "0.0.0.0"

    [job]
    preset = "oqfl"                      # settings of a published system; explicit settings override them
    architecture = "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10"
    rounds = 20
    precisions = ["W8A8", "W4A8", "W1A8"]

    [jobs.night]                         # a secondary job, for the devices of some groups
    architecture = "cnn4:width=0.5,input=1x28x28,classes=10"
    groups = ["cellar"]
"""

import difflib
from collections.abc import Callable, Mapping
from dataclasses import field, fields, replace
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, BeforeValidator, Field
from sqlalchemy.exc import DBAPIError

from bitfleet.aggregator.errors import AggregatorError, StartError
from bitfleet.aggregator.jobs import defaults, shared_job
from bitfleet.aggregator.jobs.checked import FilePath, Texts, checked
from bitfleet.aggregator.jobs.job import SOLVED, TRAINED, Job
from bitfleet.aggregator.jobs.presets import PRESETS
from bitfleet.aggregator.jobs.pretrained import layout
from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.aggregator.jobs.shared_job import inherit
from bitfleet.aggregator.jobs.stored_jobs import StoredJob, stored_jobs
from bitfleet.aggregator.models import initial_model
from bitfleet.aggregator.models.initial_model import is_other_network
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.aggregator.storage.blobs import KEEP_FREE_MB, Keep
from bitfleet.aggregator.storage.state_dir import default_state_dir, reject_newer
from bitfleet.aggregator.storage.tables import MAIN, SCHEMA
from bitfleet.aggregator.transport.certificates import DEVICE_DAYS, check_names
from bitfleet.aggregator.transport.leaves.exchange import Exchange
from bitfleet.aggregator.transport.mqtt.broker import AUTO, EMBEDDED, MOSQUITTO, BrokerUrl
from bitfleet.common.files.remembered import Values, flatten, nest
from bitfleet.common.spelling import spell
from bitfleet.common.text_files import NotText, read_settings_bytes, toml_of
from bitfleet.common.urls import without_secrets
from bitfleet.protocol import networks
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.precision import OF_AGENTS
from bitfleet.protocol.model.rungs import precision_of, stored_name
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.wire.topics import check_name

ON: Final = "on"
OFF: Final = "off"
FLEET: Final = "fleet"
SYSTEM: Final = "system"
LAYOUT: Final = "layout"
POOLED: Final = "pooled"
"""Values of `features` in [job]: those of a network with a layout, or the means of the network's last layer."""
LONGEST_DAYS: Final = 3650
KEEP: Final = Keep()
ENVIRONMENT: Final = {
    "BITFLEET_STATE": "state_dir",
    "BITFLEET_FLEET": "fleet",
    "BITFLEET_BROKER": "broker",
    "BITFLEET_DATABASE": "database",
    "BITFLEET_LEAVES": "leaves",
    "BITFLEET_ROOT": "root",
    "BITFLEET_LEAF": "leaf",
    "BITFLEET_HTTP_HOST": "http_host",
    "BITFLEET_HTTP_PORT": "http_port",
    "BITFLEET_BROKER_HOST": "broker_host",
    "BITFLEET_BROKER_PORT": "broker_port",
    "BITFLEET_LOG_FORMAT": "log_format",
    "BITFLEET_NOTIFY": "notify",
}
"""Environment variables, and the keys they set."""


EXAMPLE_NETWORK: Final = "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10"
SHORT_NAMES: Final = {"resnet18-small": "resnet18:width=0.25,stem=3x3,input=3x32x32,classes=10"}
"""Values of `architecture` that stand for a whole spec."""


class ConfigError(AggregatorError):
    """A setting is invalid. The message gives the key, the value and what was expected."""


def _by(check: Callable[[Any], object]) -> AfterValidator:
    """Turn a function that raises on invalid values into a validator."""

    def validate(value: Any) -> Any:
        try:
            check(value)
        except ProtocolError as error:
            raise ValueError(str(error)) from error
        return value

    return AfterValidator(validate)


def _check_host(value: str) -> None:
    if not value or any(character in value for character in "/@ "):
        raise ValueError("expected an address of this machine, for example 127.0.0.1 or 0.0.0.0")


def _check_broker(value: str) -> None:
    if value not in {AUTO, MOSQUITTO, EMBEDDED}:
        try:
            BrokerUrl.parse(value)
        except ValueError as error:
            raise ValueError(f"expected auto, mosquitto, embedded, {str(error).removeprefix('expected ')}") from error


def _check_advertised(value: str) -> None:
    if value:
        BrokerUrl.parse(value)


def _secret_urls(value: object) -> object:
    """Parse `notify`. Raises ConfigError directly, because the usual message would reveal the value."""
    urls = value.split() if isinstance(value, str) else value
    if not isinstance(urls, list | tuple) or not all(isinstance(url, str) for url in urls):
        raise ConfigError("notify: expected a list of URLs")
    return tuple(urls)


Host = Annotated[str, _by(_check_host)]
PORT: Final[Any] = Field(ge=0, le=65535, description="a port from 1 to 65535, or 0 for any free one")
Amount = Annotated[int, Field(ge=0)]
Days = Annotated[float, Field(gt=0, le=LONGEST_DAYS, description=f"more than 0 days, and {LONGEST_DAYS} at most")]
Topic = Annotated[
    str,
    Field(
        pattern=r"^([A-Za-z0-9_-]{1,64}(/[A-Za-z0-9_-]{1,64}){0,3})?$",
        description="a topic without wildcards, for example homeassistant",
    ),
]


@checked("", ConfigError)
class SecondaryJob:
    """A secondary job, with its own held-out pictures and starting point."""

    job: Job
    holdout: FilePath | None = None
    start: FilePath | None = None


@checked("", ConfigError)
class Config:
    """All settings, as explained in docs/reference/settings.md. Port 0 picks a free port, which is then remembered."""

    job: Job
    jobs: Mapping[str, SecondaryJob] = field(default_factory=dict)
    state_dir: FilePath = field(default_factory=default_state_dir)
    database: str = ""
    fleet: Annotated[str, _by(lambda value: check_name(value, "fleet"))] = "bitfleet"
    leaves: str = ""
    root: str = ""
    leaf: Annotated[str, _by(lambda value: value and check_name(value, "leaf"))] = ""
    advertise_http: Annotated[
        str, Field(pattern=r"^(https?://[^/\s]+)?$", description="a URL such as https://aggregator.example:8700")
    ] = ""
    http_host: Host = "127.0.0.1"
    http_port: Annotated[int, PORT] = 8700
    broker: Annotated[str, _by(_check_broker)] = AUTO
    broker_host: Host = "127.0.0.1"
    broker_port: Annotated[int | None, PORT] = None
    keep_free_mb: Amount = KEEP_FREE_MB
    keep_rounds: Amount = KEEP.rounds
    keep_mb: Amount = KEEP.mb
    advertise_broker: Annotated[str, _by(_check_advertised)] = ""
    page: bool = True
    home_assistant: Topic = ""
    log_format: Annotated[Literal["text", "json"], Field(description="text or json")] = "text"
    broker_trust: Annotated[Literal["", "fleet", "system"], Field(description="fleet, system or nothing")] = ""
    tls: Annotated[Literal["auto", "on", "off"], Field(description="auto, on or off")] = "auto"
    names: Annotated[Texts, _by(check_names)] = ()
    certificate_days: Days = DEVICE_DAYS
    approve: Annotated[Literal["auto", "manual"], Field(description="auto or manual")] = "auto"
    holdout: FilePath | None = None
    start: FilePath | None = None
    notify: Annotated[Texts, BeforeValidator(_secret_urls)] = field(default=(), repr=False)
    announce: bool = True

    def __post_init__(self) -> None:
        _check_groups(self)
        _check_leaves(self)

    @property
    def own_broker(self) -> bool:
        return "://" not in self.broker

    @property
    def guarded(self) -> bool:
        """Whether TLS is on: the fleet has a certificate authority, and devices need certificates."""
        if self.tls == AUTO:
            return not self.loopback_only or (self.own_broker and self.broker_host not in LOOPBACK)
        return self.tls == ON

    @property
    def trusts_fleet(self) -> bool:
        """Whether the broker's certificate is signed by the fleet's authority."""
        return self.guarded and (self.own_broker or self.broker_trust == FLEET)

    @property
    def loopback_only(self) -> bool:
        """Whether only this machine can reach the HTTP API."""
        return self.http_host in LOOPBACK


def load(
    path: Path | None = None,
    *,
    environment: Mapping[str, str],
    overrides: Mapping[str, Any] | None = None,
) -> Config:
    """Load the settings. An existing job keeps its network and its initial defaults.

    Args:
        path: a TOML file, or None.
        environment: the process's variables; those named in `ENVIRONMENT` are read.
        overrides: values from the command line, those of the job as a mapping under `job`; None means not given.

    Raises:
        ConfigError: a file cannot be read, a key is unknown or a value is wrong.
        StateDirError, StoreError: the state folder cannot be read.
    """
    return from_table(nest(flatten(read_file(path) if path else {}) | given_options(environment, overrides or {})))


def given_options(environment: Mapping[str, str], overrides: Mapping[str, Any]) -> Values:
    """Return the values of the variables and of the command line, which wins. Raises ConfigError."""
    options = _given(overrides)
    of_job = {f"job.{key}": value for key, value in _given(options.pop("job", {})).items()}
    return _from_environment(environment) | options | of_job


def from_table(table: Mapping[str, Any]) -> Config:
    """Like `load`, for values that are arranged as in a settings file."""
    values = dict(table)
    job = values.pop("job", {})
    if not isinstance(job, dict):
        raise ConfigError(f"job = {without_secrets(job)}: expected a table, written as [job]")
    beside = _tables(values.pop("jobs", {}), "jobs")
    _require_known(Config, values, "")
    config = Config(Job(EXAMPLE_NETWORK), **values)
    reject_newer(config.state_dir, SCHEMA)
    stored = stored_jobs(config.state_dir, config.database)
    if config.root:
        if job or beside:
            raise ConfigError("[job]: expected none if root is set: a leaf runs the root aggregator's jobs")
        jobs = _jobs_of_root(config, stored)
        return replace(config, job=jobs.pop(MAIN), jobs={name: SecondaryJob(each) for name, each in jobs.items()})
    start = _start(config.start, job, "job.", stored.get(MAIN))
    has_leaves = bool(config.leaves)
    added = _added(stored, beside)
    for name in added:
        if beside.get(name, {}).keys() == {"network"}:  # this moves the job, which keeps its groups
            added[name] |= beside.pop(name)
    main = _job(job, start, "job.", stored.get(MAIN), has_leaves=has_leaves)
    others = {}
    for name, given in (added | beside).items():
        each = _beside(name, given, stored.get(name), has_leaves=has_leaves)
        others[name] = each if name in beside else replace(each, job=inherit(each.job, main))
    return replace(config, start=start, job=main, jobs=others)


def load_notify(values: Mapping[str, Any]) -> tuple[str, tuple[str, ...]]:
    """Return only `fleet` and `notify` of a table of settings, without opening the state folder. Raises ConfigError."""
    _require_known(Config, values, "")
    if isinstance(job := values.get("job"), dict) and "notify" in job:
        raise ConfigError("job.notify: expected notify above [job]")
    config = Config(Job(EXAMPLE_NETWORK), **{key: values[key] for key in ("fleet", "notify") if key in values})
    return config.fleet, config.notify


def named_state_dir(path: Path | None, environment: Mapping[str, str]) -> Path | None:
    """Return the state folder that the file or the environment names, without opening it. Raises ConfigError."""
    values = (read_file(path) if path else {}) | _from_environment(environment)
    return state_dir_in(values) if "state_dir" in values else None


def state_dir_in(values: Mapping[str, Any]) -> Path:
    """Return the state folder of these settings, without opening it. Raises ConfigError or StateDirError."""
    if "state_dir" not in values:
        return default_state_dir()
    return Config(Job(EXAMPLE_NETWORK), state_dir=values["state_dir"]).state_dir


def _jobs_of_root(config: Config, stored: Mapping[str, StoredJob]) -> dict[str, Job]:
    """Fetch the root's jobs. If its database is unreachable, use those from this leaf's last run."""
    exchange = Exchange(config.root)
    try:
        states = {name: exchange.state(name) for name in exchange.changes()}
    except DBAPIError as error:
        noted = {name: each.defaults for name, each in stored.items() if "architecture" in each.defaults}
        if MAIN not in noted:
            raise ConfigError(f"root: {exchange} cannot be reached: {error.orig}") from error
        return {name: shared_job.from_plain(settings) for name, settings in noted.items()}
    finally:
        exchange.close()
    if MAIN not in states:
        raise ConfigError(f"root: {exchange} has no job yet; start the root aggregator first")
    if (fleet := states[MAIN].fleet) != config.fleet:
        raise ConfigError(f"fleet = {config.fleet!r}: the root's is {fleet!r}; expected the same")
    return {name: shared_job.from_plain(state.settings) for name, state in states.items()}


def _check_leaves(config: Config) -> None:
    if config.root and config.leaves:
        raise ConfigError("leaves: expected none if root is set: a leaf cannot have leaves")
    if bool(config.root) != bool(config.leaf):
        raise ConfigError(f"{'leaf' if config.root else 'root'} is missing: expected root and leaf together")
    for name, job in {MAIN: config.job, **{name: each.job for name, each in config.jobs.items()}}.items():
        if config.leaves and (wrong := shared_job.objection(job)):
            raise ConfigError(f"{'job' if name == MAIN else f'jobs.{name}'}.{wrong}")


def _tables(given: object, key: str) -> dict[str, dict[str, Any]]:
    tables = given if isinstance(given, dict) else {}
    if tables != given or not all(isinstance(each, dict) for each in tables.values()):
        raise ConfigError(f"{key} = {without_secrets(given)}: expected tables, written as [{key}.NAME]")
    return tables


def _added(stored: Mapping[str, StoredJob], in_file: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the settings of the jobs that operators have added. Groups that the file uses stay with the file."""
    named = [given.get("groups") for given in in_file.values()]
    taken = [group for groups in named if isinstance(groups, list) for group in groups]
    left = {name: [group for group in each.groups if group not in taken] for name, each in stored.items()}
    return {name: {"groups": groups} for name, groups in left.items() if groups}


def usual_job(given: Mapping[str, Any]) -> Job:
    """Return a new job that starts from the usual weights of its pretrained network."""
    return _job(dict(given), _start(None, given, "", None), "", None, has_leaves=False)


def job_like(given: Mapping[str, Any], architecture: str, noted: Mapping[str, Any] | None = None) -> Job:
    """Return a job with the defaults that were `noted` for it, or else with those of a new pretrained one."""
    network = networks.parse(architecture)
    if noted is None:
        filling = defaults.of_pretrained(network)
    else:
        filling = defaults.with_new_rungs(noted, network)
    table = {**given, "architecture": architecture}
    return defaults.fill(table, filling, lambda every: Job(**every), (ValueError, ProtocolError))


def _beside(name: str, given: dict[str, Any], stored: StoredJob | None, *, has_leaves: bool) -> SecondaryJob:
    prefix = f"jobs.{name}."
    own = SecondaryJob(Job(EXAMPLE_NETWORK), given.pop("holdout", None), given.pop("start", None))
    start = _start(own.start, given, prefix, stored)
    return replace(own, start=start, job=_job(given, start, prefix, stored, has_leaves=has_leaves))


def _start(start: Path | None, job: Mapping[str, Any], prefix: str, stored: StoredJob | None) -> Path | None:
    """Choose a job's starting point. A new job without a start or an architecture uses a pretrained network."""
    if network := _new_network(job, prefix, stored):
        return start or initial_model.usual_of(network)
    if start and stored and "architecture" in job and is_other_network(stored.architecture, str(job["architecture"])):
        raise ConfigError(f"{prefix}architecture: the job has {stored.architecture!r}; to move it, set network instead")
    return start if start or stored or "architecture" in job else initial_model.USUAL


def _new_network(job: Mapping[str, Any], prefix: str, stored: StoredJob | None) -> PretrainedNetwork | None:
    """Return the network that the setting `network` names, unless the job has it already."""
    if "network" not in job:
        return None
    try:
        network = networks.pretrained_named(str(job["network"]))
    except ProtocolError as error:
        raise ConfigError(f"{prefix}{error}") from error
    setting = f"{prefix}network = {network.name!r}"
    if "architecture" in job:
        raise ConfigError(f"{setting}: expected either a pretrained network or an architecture, not both")
    if stored is not None and stored.defaults.get("classifier") != SOLVED:
        raise ConfigError(f"{setting}: this job did not begin with a pretrained network; start a new job or fleet")
    return None if stored is not None and network.has_spec(stored.architecture) else network


def _architecture_of(network: PretrainedNetwork, start: Path | None, prefix: str) -> str:
    """Return the architecture of a starting point, which must hold this network."""
    spec = _begun_with(start, None)
    assert start is not None
    if not network.has_spec(spec):
        found = networks.pretrained_of(spec)
        held = f"a {found.title}" if found else spec
        raise ConfigError(
            f"start = {str(start)!r} holds {held}, but {prefix}network is {network.name!r}: leave out one of the two"
        )
    if not initial_model.is_pretrained(start):
        raise ConfigError(f"{prefix}network = {network.name!r}: expected none, since start is a weights file")
    return spec


def _check_groups(config: Config) -> None:
    """Check that each secondary job has groups, and that no group belongs to two jobs."""
    if config.job.groups:
        raise ConfigError(f"job.groups = {list(config.job.groups)}: expected none, the main job has all other devices")
    private = config.job.private is not None
    taken: dict[str, str] = {}
    for name, beside in config.jobs.items():
        try:
            check_name(name, "job")
        except ProtocolError as error:
            raise ConfigError(f"jobs.{name}: {error}") from error
        if name == MAIN:
            raise ConfigError(f"jobs.{name}: expected another name, {MAIN} is what [job] describes")
        if (beside.job.private is not None) is not private:
            raise ConfigError(
                f"jobs.{name}.private: expected a table for all jobs or for none, since a device that changes its group"
                " works for both, and one of them would protect nothing"
            )
        if not beside.job.groups:
            raise ConfigError(f"jobs.{name}.groups is missing: expected the groups of devices that work for it")
        for group in beside.job.groups:
            if taken.setdefault(group, name) != name:
                raise ConfigError(f"jobs.{name}.groups: {group!r} works for job {taken[group]} already")


def _given(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def read_file(path: Path) -> dict[str, Any]:
    try:
        return toml_of(read_settings_bytes(path))
    except OSError as error:
        raise ConfigError(f"configuration file {path}: {error.strerror}") from error
    except NotText as error:
        raise ConfigError(f"configuration file {path}: {error}") from error


def _from_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for variable, name in ENVIRONMENT.items():
        if variable in environment:
            text = environment[variable]
            try:
                found[name] = int(text) if name.endswith("_port") else text
            except ValueError as error:
                raise ConfigError(f"{variable} = {text!r}: expected a whole number") from error
    return found


def _job(given: dict[str, Any], start: Path | None, prefix: str, stored: StoredJob | None, *, has_leaves: bool) -> Job:
    preset = given.pop("preset", None)
    table = dict(given)
    if "flips" in table and table.setdefault("turns", table["flips"]) != table.pop("flips"):
        raise ConfigError(f"{prefix}flips: expected no `turns` beside it, which is the same setting")
    named = _new_network(table, prefix, stored)
    table.pop("network", None)
    if named:
        table["architecture"] = _architecture_of(named, start, prefix)
        table.setdefault("features", LAYOUT)
    elif short := SHORT_NAMES.get(str(table.get("architecture"))):
        table["architecture"] = short
    elif "architecture" not in table:
        table["architecture"] = _begun_with(start, stored)
        if stored is None and start is not None and initial_model.is_pretrained(start):
            table.setdefault("features", LAYOUT)
    table["classifier"] = _classifier(table, start, prefix, stored)
    table = _preset(preset, prefix, solves=table["classifier"] == SOLVED) | table
    moves = (_apply_features(table, prefix) or named is not None) and stored is not None
    if moves and has_leaves:
        setting = f"network = {named.name!r}" if named else f"features = {LAYOUT!r}"
        raise ConfigError(f"{prefix}{setting}: a fleet with leaf aggregators keeps its network and features")
    _require_known(Job, table, prefix, "network", "flips")
    job = _filled(table, start, prefix, stored, moves=moves)
    if preset and job.solves and stored is None and (why := PRESETS[preset].objection(job, given)):
        raise ConfigError(f"{prefix}preset = {preset!r}: {why}")
    return job


def _filled(table: dict[str, Any], start: Path | None, prefix: str, stored: StoredJob | None, *, moves: bool) -> Job:
    """Add a job's stored defaults, or the current ones if it is new or moves."""
    try:
        solves = table["classifier"] == SOLVED
        network = networks.parse(str(table["architecture"])) if solves else None
        if network and isinstance(table.get("precisions"), list | tuple):
            table["precisions"] = [
                stored_name(rung, network) if isinstance(rung, str) else rung for rung in table["precisions"]
            ]
        if stored is not None and not (moves and stored.architecture != table["architecture"]):
            filling = defaults.with_new_rungs(defaults.of_stored(stored.defaults, table), network)
        else:
            filling = initial_model.defaults_for(start, network, solves=solves)
        table = defaults.required_by(network) | table
        job = defaults.fill(table, filling, lambda every: Job(**every), (ValueError, ProtocolError))
    except (ValueError, ProtocolError) as error:
        raise ConfigError(f"[{prefix.rstrip('.')}]: {error}") from error
    for each in job.precisions:
        if str(precision_of(each)) not in OF_AGENTS:
            raise ConfigError(f"{prefix}precisions: no agent runs {each}; expected some of {', '.join(OF_AGENTS)}")
    return job


def _apply_features(table: dict[str, Any], prefix: str) -> bool:
    """Replace the `features` setting with the architecture that has them. Return whether that changed it."""
    features = table.pop("features", None)
    spec = str(table["architecture"])
    if features is None:
        return False
    wanted = layout.layout_spec(spec) if features == LAYOUT else spec
    known = networks.pretrained_of(wanted)
    found = LAYOUT if known and wanted.startswith(f"{known.family.name}:") else POOLED
    if table["classifier"] != SOLVED:
        raise ConfigError(f"{prefix}features = {features!r}: expected none, since the classifier is trained")
    if features != found:
        expected = repr(found) if features in (LAYOUT, POOLED) else f"{LAYOUT!r} or {POOLED!r}"
        raise ConfigError(f"{prefix}features = {features!r}: expected {expected} for {spec}")
    table["architecture"] = wanted
    return wanted != spec


def _begun_with(start: Path | None, stored: StoredJob | None) -> str:
    """Return the architecture of an existing job, or else that of the starting point."""
    if stored is not None:
        return stored.architecture
    assert start is not None  # the default network, if nothing else
    try:
        return initial_model.architecture_of(start)
    except StartError as error:
        raise ConfigError(str(error)) from error


def _classifier(given: Mapping[str, Any], start: Path | None, prefix: str, stored: StoredJob | None) -> object:
    """Determine the `classifier` setting. Only a new job that starts from a weights file has a choice."""
    if stored is not None:
        expected = stored.defaults.get("classifier", TRAINED)
        why = "which this fleet began with"
    elif start is None:
        expected = TRAINED
        why = "for a network that is trained from scratch"
    elif initial_model.is_pretrained(start):
        expected = SOLVED
        why = f"for a pretrained network; to train one, make a weights file with {spell('adopt')}"
    elif (own := OwnModel.at(start)) and own.is_solved:
        expected = SOLVED
        why = "like that of the start file"
    else:
        return given.get("classifier", TRAINED)
    if (wanted := given.get("classifier", expected)) != expected:
        raise ConfigError(f"{prefix}classifier = {wanted!r}: expected {expected!r}, {why}")
    return expected


def _preset(name: object, prefix: str, *, solves: bool) -> dict[str, Any]:
    if name is None:
        return {}
    if not isinstance(name, str) or name not in PRESETS:
        raise ConfigError(f"{prefix}preset = {name!r}: expected one of {', '.join(PRESETS)}")
    return PRESETS[name].pretrained_job if solves else PRESETS[name].job


def _require_known(cls: type[Any], table: Mapping[str, Any], prefix: str, *more: str) -> None:
    known = [*(item.name for item in fields(cls)), *more]
    for key, value in table.items():
        if key not in known:
            close = difflib.get_close_matches(key, known, 1)
            hint = f"did you mean {prefix}{close[0]}?" if close else f"known keys: {', '.join(sorted(known))}"
            raise ConfigError(f"{prefix}{key} = {without_secrets(value)}: unknown key; {hint}")
