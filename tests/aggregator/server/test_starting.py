"""A fleet remembers how it was started, also through a backup."""

import json
import os
import pickle
import subprocess
import sys
from dataclasses import fields, replace
from pathlib import Path

import numpy as np
import pytest

from bitfleet.aggregator.config import Config, ConfigError
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.server import starting
from bitfleet.aggregator.server.assembly import assemble_fleet
from bitfleet.aggregator.storage.backup import back_up
from bitfleet.aggregator.storage.restoring import restore
from bitfleet.aggregator.storage.tables import Applicant
from bitfleet.common.files.remembered import MEMORY_FILE, SettingsError
from bitfleet.common.progress import ignore
from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32

NETWORK = "cnn4:width=0.25,input=1x28x28,classes=2"
SERVE = """
import contextlib, json, pathlib, pickle, sys
from bitfleet.aggregator.commands.serve import run

def alongside(service, data):
    pathlib.Path(sys.argv[1]).write_bytes(pickle.dumps((service.config, data)))
    service.stop()
    return contextlib.nullcontext()

run(pathlib.Path(sys.argv[3]) if sys.argv[3:] else None, json.loads(sys.argv[2]), alongside)
"""
SERVICE = """
fleet = "orchard"
advertise_http = "https://localhost:1"
http_host = "localhost"
http_port = 0
broker_host = "localhost"
broker_port = 0
keep_free_mb = 1
keep_rounds = 0
keep_mb = 7
advertise_broker = "mqtt://localhost:2"
page = false
home_assistant = "house"
log_format = "json"
broker_trust = "fleet"
broker = "mosquitto"
tls = "on"
names = ["orchard.example"]
certificate_days = 9.0
approve = "manual"
holdout = "test.npz"
start = "weights.bf"
notify = ["http://localhost:3/hook"]
announce = false
"""
JOBS = f"""
[job]
rounds = 9
recipe = "sign"
method = "qat"
downlink = "half"
precisions = ["W8A8", "W4A8"]
epochs = 2
batch = 4
learning_rate = 0.02
learning_rate_decay = 0.9
min_devices = 2
quorum = 0.6
deadline_s = 70.0
extension_s = 8.0
calibrate_first = false
calibrate_last = true
seed = 5
norm_limit = 50.0
vote = true
allocate = "each"
epoch_choices = [1]
rounds_per_day = 2.0
fleet_j_per_day = 1e6
fleet_uplink_bytes = 1000000
min_per_precision = 1
distance_km = 1.0
medium = "lte"
per_round = 3
deadline_factor = 3.0
gate = "devices"
gate_points = 4.0
export_every = 2
quarantine = "2/3"
quarantine_rest_s = 5.0
calibrate_every = 2
classes = ["cat", "fox"]
hours = "22:00-06:00"

[jobs.late]
architecture = "{NETWORK}"
groups = ["late"]
holdout = "test.npz"
recipes = ["uniform:4"]
optimizer = "fedavgm:0.9"
max_staleness = 2
buffer = 2
gather_s = 3.0

[jobs.rated]
architecture = "{NETWORK}"
groups = ["rated"]
rates = "fedaq:100"
merge = "clip:median"

[jobs.solved]
start = "weights.bf"
groups = ["solved"]
classifier = "solved"
precisions = ["W8A8"]
helpers = ["helper"]
min_devices = 2
training_share = 0.5
training_passes = 100
passes_per_picture = 2.0
unlabelled_pictures = 7
turns = "none"
required_gain = 1.0
thresholds = {{ cat = 0.9 }}
"""
PRIVATE = f"""
http_port = 0
broker_port = 0
page = false

[job]
architecture = "{NETWORK},norm=group"
recipe = "stosign"
classes = ["cat", "fox"]
rounds = 5
private = {{ epsilon = 8, rounds = 5, least = 2 }}
"""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def serve(state, *file, cwd=".", **options):
    """Run the service in a process, and return its settings and its picture folder."""
    found = Path("found.pickle").absolute()
    given = json.dumps({"state_dir": str(Path(state).absolute()), **options})
    ran = subprocess.run([sys.executable, "-c", SERVE, found, given, *file], cwd=cwd, capture_output=True, check=False)
    assert ran.returncode == 0, ran.stderr.decode()
    return pickle.loads(found.read_bytes())


def lasting(settings):
    """Leave out what the state itself holds: where it is, its database, and the weights that it began with."""
    jobs = {name: replace(each, start=None) for name, each in settings.jobs.items()}
    return replace(settings, state_dir=Path(), database="", start=None, jobs=jobs)


def changed_keys(settings, usual):
    return {item.name for item in fields(usual) if getattr(settings, item.name) != getattr(usual, item.name)}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_every_setting_survives_a_restart_and_a_restore(server):
    network = networks.parse(NETWORK)
    Path("weights.bf").write_bytes(weights_file(Weights(network, (FP32,), initial_tensors(network, FP32, seed=0))))
    np.savez("test.npz", pictures=np.zeros((4, 1, 28, 28), np.uint8), labels=np.array([0, 1, 0, 1]))
    Path("plain.toml").write_text(SERVICE + JOBS)
    Path("private.toml").write_text(PRIVATE)
    Path("elsewhere").mkdir()
    exchange = server.new_database()
    ports = {"http_port": 0, "broker_port": 0, "page": False}
    starts = {
        "plain": (["plain.toml"], {"data": "pictures"}),
        "private": (["private.toml"], {}),
        "root": ([], ports | {"leaves": exchange, "database": server.new_database(), "job": {"architecture": NETWORK}}),
        "leaf": ([], ports | {"root": exchange, "leaf": "north"}),
    }
    usual = Config(Job("cnn4:width=0.5,input=1x28x28,classes=10"))
    unchanged = {item.name for kind in (Config, Job) for item in fields(kind)}
    for name, (file, options) in starts.items():
        first, data = serve(name, *file, **options)
        unchanged -= changed_keys(first, usual)
        for job in (first.job, *(each.job for each in first.jobs.values())):
            unchanged -= changed_keys(job, usual.job)
        assert data == (Path("pictures").absolute() if name == "plain" else None)

        back_up(Path(name), Path(f"{name}.tar"), ignore)
        restore(Path(f"{name}.tar"), Path(f"{name}-restored"), ignore)
        secrets = {key: options[key] for key in ("leaves", "root") if "@" in options.get(key, "")}
        for state, given in ((name, {}), (f"{name}-restored", secrets)):
            again, same_data = serve(state, cwd="elsewhere", **given)
            assert (lasting(again), same_data) == (lasting(first), data)
    assert unchanged == set()


def start(file=None, environment=(), *, job=(), unset=(), defaults=False, **options):
    """Start the fleet without its ports."""
    overrides = {"state_dir": Path("fleet"), "job": dict(job), **options}
    if not Path("fleet", "bitfleet.db").exists():
        overrides["job"].setdefault("architecture", NETWORK)
    started = starting.prepare(file and Path(file), dict(environment), overrides, unset=unset, defaults=defaults)
    assemble_fleet(started.config).store.close()
    started.remember()
    return started.config


def with_file(text, **options):
    Path("fleet.toml").write_text(text)
    return start("fleet.toml", **options)


def test_what_is_given_wins_and_the_log_names_each_change(caplog):
    caplog.set_level("INFO")
    with_file('approve = "manual"\nkeep_mb = 5\n[job]\nepochs = 7', environment={"BITFLEET_FLEET": "orchard"})
    found = start(keep_mb=6, job={"batch": 3})
    assert (found.approve, found.fleet, found.keep_mb, found.job.epochs) == ("manual", "orchard", 6, 7)
    assert "keep_mb changes from 5 to 6" in caplog.text
    assert "batch 16 → 3" in caplog.text
    assert (start().keep_mb, start().job.batch) == (6, 3)
    assert (start("fleet.toml").keep_mb, start().job.batch) == (5, 3)


def test_an_edit_of_the_remembered_file_applies(caplog):
    caplog.set_level("INFO")
    with_file('approve = "manual"\nkeep_mb = 5\nkeep_rounds = 1', keep_mb=6, keep_rounds=2)
    Path("fleet.toml").write_text("keep_mb = 7\nkeep_rounds = 1")
    found = start()
    assert (found.approve, found.keep_mb, found.keep_rounds) == ("auto", 7, 2)
    assert "approve changes from 'manual' to the default" in caplog.text


def test_a_file_that_is_away_still_counts(caplog):
    with_file('approve = "manual"')
    Path("fleet.toml").unlink()
    assert start().approve == "manual"
    assert "fleet.toml is missing, so its values of the last start apply" in caplog.text
    Path("fleet.toml").write_text('approve = "manual"\nkeep_mb = 5')
    assert start().keep_mb == 5


def test_a_file_of_another_user_under_the_remembered_name_is_not_read(monkeypatch):
    with_file('approve = "manual"')
    Path("fleet.toml").write_text("")
    real = os.stat

    def stat(path, **options):
        found = real(path, **options)
        return os.stat_result((*found[:4], 4321, *found[5:])) if str(path).endswith("fleet.toml") else found

    monkeypatch.setattr(os, "stat", stat)
    assert start().approve == "manual"


def test_one_setting_or_all_return_to_their_defaults():
    with_file('approve = "manual"\nkeep_mb = 5', job={"epochs": 7})
    start(unset=["keep_mb"])
    assert (start().keep_mb, start().approve) == (5000, "manual")
    with pytest.raises(SettingsError, match=r"--unset epochs: .* job\.epochs"):
        start(unset=["epochs"])
    start(defaults=True)
    assert (start().approve, start().job.epochs) == ("auto", 3)


@pytest.mark.parametrize("from_file", [False, True])
def test_memory_never_widens_access(from_file, caplog):
    caplog.set_level("INFO")
    wide = {"http_host": "0.0.0.0", "broker_host": "0.0.0.0", "tls": "off"}
    text = "".join(f'{key} = "{value}"\n' for key, value in wide.items())
    assert not (with_file(text) if from_file else start(**wide)).loopback_only
    found = start()
    assert (found.http_host, found.broker_host, found.tls) == ("127.0.0.1", "127.0.0.1", "auto")
    assert "http_host changes from '0.0.0.0' to the default, since this must be given" in caplog.text
    assert start(http_host=wide["http_host"]).guarded


def test_a_preset_replaces_remembered_options_but_not_the_reverse():
    start(job={"recipe": "sign", "epochs": 7})
    assert start(job={"preset": "fedzip"}).job.recipe != "sign"
    method = start().job.method
    assert (start(job={"recipe": "sign"}).job.method, start().job.epochs) == (method, 7)


def test_a_conflict_with_a_remembered_value_names_the_way_out():
    start(job={"gather_s": 5.0})
    with pytest.raises(ConfigError, match=r"--unset job\.gather_s"):
        start(job={"min_devices": 2})
    assert start().job.min_devices == 1


def test_a_fleet_does_not_start_without_its_test_pictures():
    Path("test").mkdir()
    start(holdout=Path("test"))
    Path("test").rename("moved")
    with pytest.raises(ConfigError, match=r"test pictures are missing from .*--holdout.*--unset holdout"):
        start()
    assert start(holdout=Path("moved")).holdout == start().holdout == Path("moved").absolute()
    assert start(unset=["holdout"]).holdout is start().holdout is None


def test_a_backup_and_the_log_have_no_passwords(caplog):
    caplog.set_level("INFO")
    start()
    with_file('broker = "mqtt://me:s3cret@localhost"\nnotify = ["https://localhost/s3cret"]\napprove = "manual"')
    assert Path("fleet", MEMORY_FILE).stat().st_mode & 0o777 == 0o600
    back_up(Path("fleet"), Path("fleet.tar"), ignore)
    assert b"s3cret" not in Path("fleet.tar").read_bytes()

    Path("fleet").rename("lost")
    Path("fleet.toml").unlink()
    restore(Path("fleet.tar"), Path("fleet"), ignore)
    with pytest.raises(SettingsError, match="broker is a secret, which backups leave out"):
        start()
    found = start(environment={"BITFLEET_BROKER": "mqtt://me:s3cret@localhost"})
    assert (found.approve, found.notify) == ("manual", ())
    assert "notify is a secret" in caplog.text
    assert "s3cret" not in caplog.text


def test_a_damaged_memory_is_not_taken_for_none():
    with_file('approve = "manual"')
    Path("fleet", MEMORY_FILE).write_text('{"options": 5}')
    with pytest.raises(SettingsError, match="give --config or --defaults"):
        start()
    assert start("fleet.toml").approve == start().approve == "manual"


@pytest.mark.parametrize("text", [PRIVATE, JOBS.partition("[jobs.late]")[0]])
def test_a_state_without_a_memory_keeps_what_its_database_knows(text, caplog):
    first = with_file(text, job={"architecture": f"{NETWORK},norm=group"})
    store = assemble_fleet(first).store
    with store.transaction() as session:
        session.add(Applicant(device="door", public_key=bytes(32), asked_at=0.0))
    store.close()
    Path("fleet", MEMORY_FILE).unlink()
    assert (start().job, start().approve) == (first.job, "manual")
    assert caplog.text.count("give its --config once") == 1
