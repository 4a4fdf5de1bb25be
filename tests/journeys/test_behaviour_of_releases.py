"""Everyday commands and Python's types are as in the last release, except for the results that corrected.toml lists.

tests/golden/compatibility/README.md explains the scenarios and their records.
"""

import json

import pytest
from compatibility.behaviour import SNAPSHOTS, Player, Record, unpack
from compatibility.differences import corrected, corrections, differences
from compatibility.release import ROOT, environment_of
from compatibility.scenarios import SCENARIOS
from compatibility.steps import Run
from fleets import launcher


def read_records(name: str) -> dict[str, Record]:
    return {file.parent.name: json.loads(file.read_bytes()) for file in sorted(SNAPSHOTS.glob(f"*/{name}"))}


RECORDS = read_records("behaviour.json")
"""Of earlier releases, only the scenarios that go on in their folders are kept."""
TYPES = read_records("python.json")
(LAST,) = TYPES
UPDATES = [name for name, scenario in SCENARIOS.items() if scenario.before_update]


@pytest.fixture(scope="module")
def player(tmp_path_factory):
    return Player(tmp_path_factory.mktemp("player"), environment_of(ROOT))


def assert_unchanged(name, today, records) -> None:
    found = {release: differences(record[name], today) for release, record in records.items()}
    listed = {release: corrected(release, name) for release in records}
    assert found == listed, f"today's values that differ: {json.dumps(found, ensure_ascii=False)}"


@pytest.mark.processes
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name not in UPDATES])
def test_commands_do_what_they_did_in_the_last_release(player, tmp_path, name) -> None:
    today = player.play(SCENARIOS[name].steps, tmp_path)
    assert_unchanged(name, today, {LAST: RECORDS[LAST]})


@pytest.mark.processes
@pytest.mark.parametrize("release", RECORDS)
@pytest.mark.parametrize("name", UPDATES)
def test_commands_go_on_in_a_folder_as_the_release_that_left_it_would(player, tmp_path, name, release) -> None:
    unpack(SNAPSHOTS / release / "updates.tar.xz", tmp_path / "owner")
    today = player.play(SCENARIOS[name].steps, tmp_path / "owner" / name)
    assert_unchanged(name, today, {release: RECORDS[release]})


@pytest.mark.processes
def test_documented_attributes_have_the_types_that_they_had_in_the_last_release(player) -> None:
    for name, today in player.python_types().items():
        assert_unchanged(name, today, TYPES)


@pytest.mark.processes
def test_commands_run_the_checkout_under_test_although_another_is_installed(tmp_path, monkeypatch) -> None:
    checkout = tmp_path / "checkout"
    package = checkout / "bitfleet"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "__main__.py").write_text("raise SystemExit(42)")
    monkeypatch.setattr(launcher, "ROOT", checkout)
    (observation,) = Player(tmp_path, environment_of(checkout)).play([Run("--version")], tmp_path / "owner")
    assert observation["status"] == 42


@pytest.mark.processes
def test_a_checkout_that_lacks_a_package_does_not_borrow_the_installed_one(tmp_path) -> None:
    with pytest.raises(ImportError, match="expected the code in"):
        environment_of(tmp_path)


def test_each_release_was_recorded_with_these_scenarios() -> None:
    assert RECORDS.keys() >= {"ba948b20", "2db4d125", "95ba9fc4", "031208af"}
    lines = {name: [step.line for step in SCENARIOS[name].steps if isinstance(step, Run)] for name in SCENARIOS}
    for release, record in RECORDS.items():
        recorded = {name: [observation["command"] for observation in record[name]] for name in record}
        wanted = lines if release == LAST else {name: lines[name] for name in UPDATES}
        assert recorded == wanted, f"run scripts/golden --snapshot {release}"


def test_each_corrected_result_has_a_record_and_a_reason() -> None:
    for correction in corrections():
        assert correction.reason
        assert correction.now
        assert correction.now.keys() <= RECORDS[correction.release].keys() | TYPES[LAST].keys()


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"keys": ["a", "b", "new"], "columns": ["picture", "class", "new"], "csv new": []}, {}),
        ({"keys": ["b"]}, {"1 lost keys": ["a"]}),
        ({"columns": ["picture", "new", "class"]}, {"1 columns": ["picture", "new"]}),
        ({"written": ["a.csv", "a.earlier.csv"]}, {"1 written": ["a.csv", "a.earlier.csv"]}),
        ({"status": 1}, {"1 status": 1}),
    ],
)
def test_only_further_keys_and_last_columns_are_no_difference(change, expected) -> None:
    recorded = {"status": 0, "written": ["a.csv"], "keys": ["a", "b"], "columns": ["picture", "class"]}
    assert differences([recorded], [recorded | change]) == expected
