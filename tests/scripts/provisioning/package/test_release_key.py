"""Private and public release keys are distinguished, so that no device gets the signing key."""

from pathlib import Path

import pytest
from package.__main__ import main

from bitfleet.edge.agent.agent_update import read_key
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning.package.bundle import make_key, read_private, read_public
from bitfleet.provisioning.package.libraries import PackageError


@pytest.fixture
def key(tmp_path: Path) -> Path:
    make_key(tmp_path / "release.key")
    return tmp_path / "release.key"


def refusal(monkeypatch: pytest.MonkeyPatch, *arguments: str | Path) -> str:
    monkeypatch.setattr("sys.argv", ["package", *map(str, arguments)])
    with pytest.raises(SystemExit) as ended:
        main()
    return str(ended.value.code)


def test_a_new_key_has_halves_that_fit(key: Path) -> None:
    assert key.stat().st_mode & 0o777 == 0o600
    public = read_public(key.with_suffix(".pub"))
    assert read_private(key).public.raw == public.raw
    assert read_key(key.with_suffix(".pub")).raw == public.raw, "as devices read it"


def test_the_private_half_goes_into_no_package(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    said = refusal(monkeypatch, "deb", "--release-key", key, "--output", key.parent / "out")
    assert f"give {key.with_suffix('.pub')}" in said
    assert not (key.parent / "out").exists(), "refused before anything is built"


@pytest.mark.parametrize("name", ["release.key", "renamed"])
def test_the_private_half_of_an_older_key_is_recognised(tmp_path: Path, name: str) -> None:
    old = SigningKey.generate()
    (tmp_path / name).write_text(f"{old.raw.hex()}\n")
    (tmp_path / "release.pub").write_text(f"{old.public.raw.hex()}\n")
    assert read_private(tmp_path / name).raw == old.raw, "it goes on signing"
    with pytest.raises(PackageError, match="private half"):
        read_public(tmp_path / name)
    assert read_public(tmp_path / "release.pub").raw == old.public.raw


def test_the_public_half_signs_nothing(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "not the private half" in refusal(monkeypatch, "bundle", "--key", key.with_suffix(".pub"))


@pytest.mark.parametrize("content", [b"", b"ab" * 31, b"zz" * 32, b"\xff\x00", b"-----BEGIN OPENSSH PRIVATE KEY-----"])
def test_an_invalid_key_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "k").write_bytes(content)
    for read in (read_private, read_public):
        with pytest.raises(PackageError, match=f"{tmp_path}/k"):
            read(tmp_path / "k")


def test_no_key_is_overwritten(key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept = key.read_bytes(), key.with_suffix(".pub").read_bytes()
    assert "already exists" in refusal(monkeypatch, "key", key)
    assert "already exists" in refusal(monkeypatch, "key", key.with_suffix(""))
    assert "needed for the public key" in refusal(monkeypatch, "key", key.with_name("other.pub"))
    assert (key.read_bytes(), key.with_suffix(".pub").read_bytes()) == kept
    assert refusal(monkeypatch, "key", key.parent / "a/b").endswith("a/b: No such file or directory")


def test_an_unknown_architecture_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert refusal(monkeypatch, "deb", "--architecture", "amd65") == "2"
    assert "amd65: expected arm64 or amd64" in capsys.readouterr().err
