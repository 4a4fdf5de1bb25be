"""The fleet's certificate authority and its files: issuing, renewing and rejecting certificates."""

import stat
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from hypothesis import given
from hypothesis import strategies as st
from support.fleets.fleet import Fleet
from support.servers.certificates import request_for

from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import credentials, joining
from bitfleet.aggregator.storage.state_dir import SecretError
from bitfleet.aggregator.storage.tables import Certificate
from bitfleet.aggregator.transport.certificates import Authority, Keyring, RequestRefused, requested_key
from bitfleet.protocol.wire.membership import proof_bytes, split_token
from bitfleet.protocol.wire.signing import SigningKey

NOW = 1.8e9
DAY_S = 86_400.0
KEY = SigningKey(bytes(range(32)))
OTHER = SigningKey(bytes(range(1, 33)))
CURVE = ec.SECP256R1()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority.open(tmp_path, "test")


@pytest.fixture
def guarded(fleet: Fleet, tmp_path: Path) -> Fleet:
    """A fleet with an authority, on the test's own clock."""
    fleet.shared.keyring = Keyring(tmp_path / "tls", "test", (), fleet.clock.wall)
    return fleet


def loaded(pem: str | bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode() if isinstance(pem, str) else pem)


def joined(fleet: Fleet, request: bytes, *, token: str = "", proof: bytes | None = None) -> str:
    """Join, and return the issued certificate."""
    shown = KEY.sign(proof_bytes("pi-1", request)) if proof is None else proof
    public = KEY.public.raw
    return joining.join(
        fleet.shared, device="pi-1", public_key=public, token=token, request=request, proof=shown
    ).certificate


# --- what it certifies ---


def test_the_key_is_created_once_is_private_and_matches_the_certificate(tmp_path: Path, authority: Authority) -> None:
    again = Authority.open(tmp_path, "test")
    assert (again.pem, again.fingerprint) == (authority.pem, authority.fingerprint)
    assert stat.S_IMODE((tmp_path / "ca.key").stat().st_mode) == 0o600
    (tmp_path / "ca.key").unlink()
    with pytest.raises(SecretError, match="does not match the key"):
        Authority.open(tmp_path, "test")


@pytest.mark.parametrize(("file", "words"), [("ca.key", "not a private key"), ("ca.crt", "not a certificate")])
def test_damage_is_reported(tmp_path: Path, authority: Authority, file: str, words: str) -> None:
    (tmp_path / file).write_bytes(b"damaged")
    with pytest.raises(SecretError, match=words):
        Authority.open(tmp_path, "test")


def test_a_key_that_others_can_read_is_made_private(tmp_path: Path, authority: Authority) -> None:
    (tmp_path / "ca.key").chmod(0o640)
    assert Authority.open(tmp_path, "test").pem == authority.pem
    assert stat.S_IMODE((tmp_path / "ca.key").stat().st_mode) == 0o600


def test_a_server_is_certified_for_its_names_since_1970(authority: Authority) -> None:
    """A Raspberry Pi whose clock starts in 1970 must still be able to connect."""
    public = ec.generate_private_key(CURVE).public_key()
    made = loaded(authority.server(public, ["fleet.example.org", "10.0.0.2"], NOW))
    names = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"fleet.example.org", "localhost"} <= set(names.get_values_for_type(x509.DNSName))
    assert {"10.0.0.2", "127.0.0.1"} <= {str(each) for each in names.get_values_for_type(x509.IPAddress)}
    assert made.not_valid_before_utc == authority.certificate.not_valid_before_utc == datetime(1970, 1, 1, tzinfo=UTC)
    made.verify_directly_issued_by(authority.certificate)


def test_a_device_gets_a_client_certificate_for_its_enrolled_name(
    authority: Authority,
) -> None:
    key = ec.generate_private_key(CURVE)
    issued = authority.device(request_for(key, "aggregator"), "pi-1", NOW, days=90)
    made = loaded(issued.pem)
    (name,) = made.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    uses = made.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert (name.value, list(uses)) == ("pi-1", [ExtendedKeyUsageOID.CLIENT_AUTH])
    assert made.extensions.get_extension_for_class(x509.BasicConstraints).value.ca is False
    assert (issued.expires_at, int(issued.serial, 16)) == (NOW + 90 * DAY_S, made.serial_number)
    assert made.public_key() == key.public_key()


def _rsa_request() -> bytes:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "x")])
    key = rsa.generate_private_key(65537, 2048)
    made = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())
    return made.public_bytes(serialization.Encoding.DER)


def test_a_request_for_another_kind_of_key_or_without_its_signature_is_rejected() -> None:
    good = request_for(ec.generate_private_key(CURVE), "x")
    assert requested_key(good)
    spoiled = good[:-1] + bytes([good[-1] ^ 1])
    for request, words in (
        (_rsa_request(), "P-256"),
        (request_for(ec.generate_private_key(ec.SECP384R1()), "x"), "P-256"),
        (spoiled, "not signed by the key|not readable"),
        (good + bytes(5000), "4096 at most"),
    ):
        with pytest.raises(RequestRefused, match=words):
            requested_key(request)


@given(st.binary(max_size=300))
def test_any_bytes_are_a_valid_request_or_are_rejected(data: bytes) -> None:
    with pytest.raises(RequestRefused):
        requested_key(data)


# --- files ---


def test_certificates_are_renewed_halfway_or_for_a_new_name_and_listeners_are_notified(tmp_path: Path) -> None:
    now = [NOW]
    keyring = Keyring(tmp_path, "test", (), lambda: now[0])
    told: list[int] = []
    keyring.listen(lambda: told.append(1))
    first = keyring.certificate("server").read_bytes()
    now[0] += 300 * DAY_S
    keyring.renew()
    assert (keyring.certificate("server").read_bytes(), told) == (first, [])
    now[0] += 100 * DAY_S
    keyring.renew()
    assert (keyring.certificate("server").read_bytes() != first, told) == (True, [1])
    named = Keyring(tmp_path, "test", ("fleet.lan",), lambda: now[0]).certificate("server").read_bytes()
    assert b"fleet.lan" in loaded(named).public_bytes(serialization.Encoding.DER)


def test_every_list_of_revoked_certificates_is_later_than_the_one_before(tmp_path: Path) -> None:
    """This must hold even if the clock goes back, since OpenSSL uses the later of two lists."""
    now = [NOW]
    keyring = Keyring(tmp_path, "test", (), lambda: now[0])
    times = []
    for step in (0.0, 0.0, -1000.0, 5000.0):
        now[0] += step
        keyring.revoke(["ff"])
        read = x509.load_pem_x509_crl((tmp_path / "revoked.pem").read_bytes())
        times.append(read.last_update_utc)
        assert [entry.serial_number for entry in read] == [255]
    assert times == sorted(set(times))


# --- joining, renewing, revoking ---


def test_a_device_gets_a_certificate_for_a_valid_token_and_a_proof(guarded: Fleet) -> None:
    """BF-097."""
    token = joining.create_token(guarded.shared, 1, 60.0)
    assert guarded.shared.keyring is not None
    assert split_token(token)[1] == guarded.shared.keyring.authority.fingerprint
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    made = loaded(joined(guarded, request, token=token))
    made.verify_directly_issued_by(guarded.shared.keyring.authority.certificate)


@pytest.mark.parametrize("proof", [b"", bytes(64), OTHER.sign(b"x")])
def test_the_public_key_alone_gets_no_certificate(guarded: Fleet, proof: bytes) -> None:
    """BF-097: otherwise anybody who saw a device's public key could impersonate it at the broker."""
    token = joining.create_token(guarded.shared, 1, 60.0)
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    joined(guarded, request, token=token)
    stolen = request_for(ec.generate_private_key(CURVE), "pi-1")
    for shown in (proof, KEY.sign(proof_bytes("pi-1", request)), KEY.sign(proof_bytes("pi-2", stolen))):
        with pytest.raises(CommandRefused, match="proof is not signed") as refused:
            joined(guarded, stolen, proof=shown)
        assert refused.value.fault is Fault.FORBIDDEN
    assert len(guarded.rows(Certificate)) == 1


def test_a_member_renews_without_a_token_and_gets_the_same_certificate_until_halfway(guarded: Fleet) -> None:
    """BF-098."""
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    first = joined(guarded, request, token=joining.create_token(guarded.shared, 1, 60.0))
    assert joined(guarded, request) == first, "an answer that was lost"
    guarded.clock.pass_(46 * DAY_S)
    second = joined(guarded, request)
    assert loaded(second).not_valid_after_utc > loaded(first).not_valid_after_utc
    guarded.clock.pass_(400 * DAY_S)
    assert joined(guarded, request) not in {first, second}, "one that slept too long"
    with guarded.context.store.transaction() as session:
        credentials.forget_expired(session, guarded.clock.wall())
    assert len(guarded.rows(Certificate)) == 1


def test_a_device_cannot_fill_the_table_with_certificates(guarded: Fleet) -> None:
    token = joining.create_token(guarded.shared, 1, 60.0)
    for _ in range(credentials.HELD_AT_MOST):
        joined(guarded, request_for(ec.generate_private_key(CURVE), "pi-1"), token=token)
    with pytest.raises(CommandRefused, match="has 8 certificates"):
        joined(guarded, request_for(ec.generate_private_key(CURVE), "pi-1"))


def test_a_revoked_devices_certificates_are_listed_until_they_expire_and_it_gets_no_other(guarded: Fleet) -> None:
    """BF-098."""
    cut: list[str] = []
    guarded.shared.disconnect = cut.append
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    serial = f"{loaded(joined(guarded, request, token=joining.create_token(guarded.shared, 1, 60.0))).serial_number:x}"
    fleet_commands.revoke(guarded.shared, "pi-1")
    assert cut == ["pi-1"]
    with guarded.context.store.reading() as session:
        assert credentials.revoked_serials(session, guarded.clock.wall()) == [serial]
        assert credentials.revoked_serials(session, guarded.clock.wall() + 91 * DAY_S) == []
    with pytest.raises(CommandRefused, match="was revoked"):
        joined(guarded, request)


def test_a_fleet_without_an_authority_gives_no_certificates(fleet: Fleet) -> None:
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    assert joined(fleet, request, token=joining.create_token(fleet.shared, 1, 60.0)) == ""


def test_certificates_are_backdated_for_brokers_with_slow_clocks(authority: Authority) -> None:
    made = loaded(authority.device(request_for(ec.generate_private_key(CURVE), "x"), "pi-1", time.time()).pem)
    assert made.not_valid_before_utc.timestamp() < time.time() - 3600


def test_a_request_on_an_unknown_curve_is_rejected() -> None:
    request, p256 = request_for(ec.generate_private_key(CURVE), "pi-1"), bytes.fromhex("2a8648ce3d030107")
    with pytest.raises(RequestRefused, match="not readable"):
        requested_key(request.replace(p256, bytes.fromhex("2a811ccf5501822d")))  # SM2


def test_a_certificate_from_a_clock_that_was_ahead_is_replaced(guarded: Fleet) -> None:
    request = request_for(ec.generate_private_key(CURVE), "pi-1")
    joined(guarded, request, token=joining.create_token(guarded.shared, uses=1, ttl_s=60.0))
    guarded.clock.wall_s -= 30 * 3600
    assert loaded(joined(guarded, request)).not_valid_before_utc.timestamp() < guarded.clock.wall_s
