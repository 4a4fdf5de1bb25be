"""A token is never stored or sent in place of the other kind, and need not appear on a command line."""

from pathlib import Path

import pytest
import typer
from support.commands.flash_command import AGGREGATOR, flash
from support.fleets.fleet import Fleet
from typer.testing import CliRunner

from bitfleet.aggregator.api import users
from bitfleet.aggregator.api.client import find
from bitfleet.aggregator.members import joining
from bitfleet.edge.commands.options import Token
from bitfleet.protocol.wire.membership import is_join_token, is_user_token, join_token

USERS, JOIN = "u" * 43, join_token("j" * 32, "f" * 43)
app = typer.Typer()


@app.command()
def show(token: Token = None) -> None:
    """Print the token that `run` and `join` receive."""
    print(token)


def test_each_kind_is_recognised(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    made = joining.create_token(fleet.shared, 1, 60.0)
    for secret, is_user in ((users.add_user(fleet.shared, "ada", "operator"), True), (made, False), (JOIN, False)):
        assert is_user_token(secret) is is_user
    assert is_join_token(JOIN)
    assert not is_join_token(USERS)
    fleet.context.store.close()


@pytest.mark.parametrize(
    ("arguments", "environment", "sent", "expected"),
    [
        (["--token", JOIN], {}, "", JOIN),
        (["--token", "-"], {}, f"{JOIN}\n", JOIN),
        ([], {"BITFLEET_TOKEN": JOIN}, "", JOIN),
        ([], {"BITFLEET_TOKEN": USERS}, "", "None"),
        ([], {"BITFLEET_TOKEN": USERS, "BITFLEET_JOIN_TOKEN": JOIN}, "", JOIN),
        (["--token", USERS], {}, "", "a user's token"),
        (["--token", "-"], {}, USERS, "a user's token"),
        (["--token", "-"], {}, "", "expected a token on standard input"),
    ],
)
def test_the_agent_accepts_only_join_tokens(
    arguments: list[str], environment: dict[str, str], sent: str, expected: str
) -> None:
    variables = {"BITFLEET_TOKEN": None, "BITFLEET_JOIN_TOKEN": None, "COLUMNS": "200", **environment}
    said = CliRunner().invoke(app, arguments, env=variables, input=sent).output
    assert expected in said
    assert USERS not in said


def test_the_api_gets_no_join_token(tmp_path: Path) -> None:
    assert find("http://127.0.0.1:9", tmp_path, {"BITFLEET_TOKEN": JOIN})._headers == {}
    assert find("http://127.0.0.1:9", tmp_path, {"BITFLEET_TOKEN": USERS})._headers != {}


def test_a_card_gets_the_token_from_standard_input_and_never_a_users(tmp_path: Path) -> None:
    (tmp_path / "config.txt").touch()
    arguments = ("identity", "--image", tmp_path, *AGGREGATOR, "--token")
    assert "a user's token" in flash(*arguments, USERS, expect=2)
    flash(*arguments, "-", sent=f"{JOIN}\n")
    assert JOIN in (tmp_path / "bitfleet.toml").read_text()
