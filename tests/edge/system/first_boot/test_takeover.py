"""Settings on a card reach the agent, and no secret stays behind.

Uses real disks, including full and read-only ones.
"""

import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bitfleet.edge.connection.membership import MEMBERSHIP_FILE
from bitfleet.edge.settings.checks import ConfigError
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.first_boot import ERROR_FILE, BootFile, TakeoverError, find_boot_file, take_over

TEXT = 'aggregator = "https://10.0.0.2:8700"\ntoken = "bf1.secret.print"\n'


class Board:
    """A boot partition, /etc/bitfleet and the agent's state, as folders."""

    def __init__(self, folder: Path) -> None:
        self.boot, self.state, self.run = (folder / name for name in ("boot", "state", "run"))
        self.settings = folder / "etc" / "edge.toml"
        for made in (self.boot, self.state, self.run, self.settings.parent):
            made.mkdir()
        self.settings.write_text(f'state_dir = "{self.state}"\nthreads = 2\n')
        if os.geteuid() == 0:
            os.chown(self.state, 1234, 1234)
            os.chown(self.run, 1234, 1234)

    def insert(self, text: str = TEXT) -> Path:
        path = self.boot / "bitfleet.toml"
        path.write_text(text)
        return path

    def start(self) -> str:
        file = find_boot_file((self.boot / "firmware", self.boot))
        assert file is not None
        return take_over(file, self.settings)


@pytest.fixture
def board(monkeypatch: pytest.MonkeyPatch) -> Iterator[Board]:
    """Not in tmp_path, which is private to this user, because the state belongs to another user."""
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        made = Board(Path(folder))
        monkeypatch.setenv("RUNTIME_DIRECTORY", str(made.run))
        yield made


def test_settings_and_token_reach_the_agent_and_are_erased_from_the_card(board: Board) -> None:
    file = board.insert(f'{TEXT}device = "pi-kitchen"\n[settings]\nthreads = 3\nquiet_hours = "22:00-06:00"\n')
    held = board.boot.with_name("what the flash holds")
    os.link(file, held)
    said = board.start()
    assert "will join https://10.0.0.2:8700 as pi-kitchen" in said
    assert "secret" not in said
    config = read_config(board.settings)
    assert (config.aggregator, config.device, config.threads) == ("https://10.0.0.2:8700", "pi-kitchen", 3)
    assert config.state_dir == board.state
    assert config.token_path.read_text() == "bf1.secret.print"
    assert list(board.boot.iterdir()) == []
    assert set(held.read_bytes()) == {0}, "overwritten where it lay"
    for path in (*board.state.iterdir(), board.settings):
        assert path.stat().st_gid == board.state.stat().st_gid
        assert not path.stat().st_mode & stat.S_IRWXO
    assert config.token_path.stat().st_uid == board.state.stat().st_uid


def test_without_a_name_the_device_uses_its_current_host_name(board: Board) -> None:
    board.insert()
    board.start()
    assert "device" not in board.settings.read_text()


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("aggregator = 10.0.0.2", "not TOML"),
        (TEXT.replace("aggregator", "agregator"), "did you mean aggregator?"),
        (TEXT + "threads = 2\n", "known keys: aggregator, token, device, settings"),
        (TEXT + "[settings]\nthread = 2\n", "did you mean threads?"),
        (TEXT + "[settings]\nthreads = -1\n", "threads = -1: expected a whole number"),
        (TEXT + 'device = "Pi 1"\n', "Pi 1"),
        ('token = "x"\n', "aggregator is missing"),
        ('aggregator = "https://a"\n', "token is missing"),
        ('aggregator = "https://a"\ntoken = "a b"\n', "without spaces or line breaks"),
        ('aggregator = "10.0.0.2"\ntoken = "x"\n', "expected a URL"),
        (TEXT + "settings = 5\n", "expected a table"),
    ],
)
def test_a_wrong_file_stays_with_the_reason_beside_it_and_can_be_corrected(board: Board, text: str, said: str) -> None:
    file, before = board.insert(text), board.settings.read_text()
    with pytest.raises(TakeoverError) as caught:
        board.start()
    for told in (str(caught.value), (board.boot / ERROR_FILE).read_text(), (board.run / "waiting").read_text()):
        assert said in told
        assert "secret" not in told
    assert file.read_text() == text
    assert board.settings.read_text() == before
    assert list(board.state.iterdir()) == []
    board.insert()
    board.start()
    assert list(board.boot.iterdir()) == []


def test_a_file_from_windows_is_read(board: Board) -> None:
    (board.boot / "bitfleet.toml").write_bytes(b"\xef\xbb\xbf" + TEXT.replace("\n", "\r\n").encode())
    board.start()
    assert (board.state / "token").read_text() == "bf1.secret.print"


def test_a_new_token_starts_a_new_membership(board: Board) -> None:
    (board.state / MEMBERSHIP_FILE).write_text("{}")
    (board.state / "device.key").write_text("the key stays")
    board.insert()
    board.start()
    assert not (board.state / MEMBERSHIP_FILE).exists()
    assert (board.state / "device.key").exists()


@pytest.mark.parametrize("lost", ["nothing", "the last step", "all but the settings"])
def test_a_power_cut_between_any_two_steps_loses_nothing(board: Board, lost: str) -> None:
    board.insert()
    board.start()
    if lost == "all but the settings":
        for path in board.state.iterdir():
            path.unlink()
    if lost != "nothing":
        board.insert()
        board.start()
    assert (board.state / "token").read_text() == "bf1.secret.print"
    assert not (board.boot / "bitfleet.toml").exists()


needs_mounts = pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount")


def mounted(folder: Path, *options: str) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", ",".join(options), "tmpfs", folder], check=True)


@pytest.mark.processes
@needs_mounts
def test_a_boot_partition_that_cannot_be_written_does_not_make_a_device_join_at_every_boot(board: Board) -> None:
    mounted(board.boot, "size=64k")
    try:
        board.insert()
        subprocess.run(["mount", "-o", "remount,ro", board.boot], check=True)
        assert "cannot be erased (Read-only file system)" in board.start()
        (board.state / "token").unlink()
        (board.state / MEMBERSHIP_FILE).write_text("joined")
        board.start()
        assert (board.state / MEMBERSHIP_FILE).read_text() == "joined"
        assert not (board.state / "token").exists()
    finally:
        subprocess.run(["umount", board.boot], check=True)


@pytest.mark.processes
@needs_mounts
@pytest.mark.parametrize(("ill", "said"), [("full", "No space left"), ("read-only", "Read-only file system")])
def test_a_card_that_is_full_or_read_only_is_reported_and_nothing_is_lost(board: Board, ill: str, said: str) -> None:
    mounted(board.state, "size=4k")
    try:
        if ill == "full":
            (board.state / "pictures").write_bytes(bytes(4096))
        else:
            subprocess.run(["mount", "-o", "remount,ro", board.state], check=True)
        file = board.insert()
        with pytest.raises(TakeoverError, match=said):
            board.start()
        assert file.read_text() == TEXT
        assert said in (board.boot / ERROR_FILE).read_text()
    finally:
        subprocess.run(["umount", board.state], check=True)


@needs_mounts
def test_root_does_not_follow_a_link_that_the_agent_planted(board: Board) -> None:
    victim = board.boot.with_name("shadow")
    victim.write_text("root's")
    victim.chmod(0o600)
    (board.state / ".token.partial").symlink_to(victim)
    board.insert()
    with pytest.raises(TakeoverError, match="symbolic links"):
        board.start()
    assert victim.read_text() == "root's"


def test_a_boot_file_survives_a_round_trip() -> None:
    file = BootFile(
        "https://a:1", "bf1.x.y", "pi-1", {"classes": ["cat", 'a "dog"'], "threads": 2, "data": "/grüße\x7f\n"}
    )
    assert BootFile.parse(file.dump()) == file
    with pytest.raises(ConfigError, match="speed"):
        BootFile("https://a:1", "x", settings={"speed": 5})
