"""Who can open the page: its address, the names that it responds to, its certificate and its keys."""

import json
import secrets
import socket
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.spelling import spell
from bitfleet.edge.settings.camera import CameraConfig

# --- The address ---

CERTIFICATE_FILE: Final = "page.pem"
HOME_DOMAINS: Final = ("", ".local", ".lan", ".home.arpa", ".internal")
"""Nobody on the internet can register a name in these."""


def host_name() -> str:
    return socket.gethostname().partition(".")[0].lower()


def address_of(config: CameraConfig, host: str, port: int | None = None) -> str:
    """Return the page's URL on a machine named `host`. Browsers store the key for this exact address."""
    bound = ip_address(config.page_host)
    name = f"{host}.local" if bound.is_unspecified else f"[{bound}]" if bound.version == 6 else str(bound)
    scheme = "https" if config.has_tls else "http"
    return f"{scheme}://{next(iter(config.page_names), name)}:{port or config.page_port}/"


def is_own(header: str, config: CameraConfig) -> bool:
    """Whether a Host header names this device. A web page could otherwise point its own name here (DNS rebinding)."""
    try:
        name = (urlsplit(f"//{header}").hostname or "").removesuffix(".")
        if name in {"localhost", *map(str.lower, config.page_names), *(host_name() + end for end in HOME_DOMAINS)}:
            return True
        ip_address(name)
    except ValueError:
        return False
    return True


def make_certificate(folder: Path, config: CameraConfig) -> None:
    """Create a self-signed certificate, unless there is one. The fleet's authority could pose as the page."""
    from cryptography import x509  # noqa: PLC0415 (the camera process only reads the file)
    from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415

    if (folder / CERTIFICATE_FILE).exists():
        return
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, spell("camera", host_name())[:64])])
    names = [name for name in (f"{host_name()}.local", "localhost", *config.page_names) if name.isascii()]
    # Fixed dates, because a board's clock may not be set yet.
    valid = datetime(2020, 1, 1, tzinfo=UTC), datetime(2120, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), *valid)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_atomic(folder / CERTIFICATE_FILE, private, builder.sign(key, hashes.SHA256()).public_bytes(pem))


# --- Keys ---
# The device stores only their digests, and reads them again for every request.

KEY_BYTES: Final = 16
MAX_KEYS: Final = 50
"""Beyond this, the oldest key stops working."""
SECRET_BYTES: Final = 32


def new_key() -> str:
    return secrets.token_urlsafe(KEY_BYTES)


def digest_of(key: str) -> str:
    return sha256(key.encode(errors="replace")).hexdigest()


class Keys:
    """The keys in a folder. `configured` is the digest in the settings, which is valid until it is revoked."""

    def __init__(self, folder: Path, configured: str = "") -> None:
        self._file = folder / "keys.json"
        self._configured = configured

    def digests(self) -> list[str]:
        """Return the digests of all valid keys."""
        valid, revoked = self._read()
        return [*valid, self._configured] if self._configured and self._configured not in revoked else valid

    def add(self, *, revoke_others: bool = False) -> str:
        """Create a key. Raises OSError."""
        valid, revoked = self._read()
        if revoke_others:
            valid = []
            revoked = sorted({*revoked, self._configured, *self._noted()} - {""})
        key = new_key()
        write_atomic(
            self._file, json.dumps({"valid": [*valid, digest_of(key)][-MAX_KEYS:], "revoked": revoked}).encode()
        )
        return key

    def note_configured(self) -> None:
        """Store the configured digest, so that a command that was not given the settings can revoke it too."""
        if self._configured and self._noted() != [self._configured]:
            write_atomic(self._file.with_name("configured-key"), self._configured.encode())

    def signing_secret(self) -> bytes:
        """Return what signs the URLs of pictures. It is stored, so that those of an open page outlast a restart."""
        file = self._file.with_name("signing-secret")
        with suppress(OSError):
            if len(stored := file.read_bytes()) == SECRET_BYTES:
                return stored
        secret = secrets.token_bytes(SECRET_BYTES)
        with suppress(OSError):  # the page also works on a full disk
            write_atomic(file, secret)
        return secret

    def _noted(self) -> list[str]:
        try:
            return [self._file.with_name("configured-key").read_text(encoding="ascii", errors="replace")]
        except FileNotFoundError:
            return []

    def _read(self) -> tuple[list[str], list[str]]:
        """If the file is damaged, no key is valid, since any might have been revoked."""
        try:
            stored = json.loads(self._file.read_bytes())
            return list(map(str, stored["valid"])), list(map(str, stored["revoked"]))
        except FileNotFoundError:
            return [], []
        except (OSError, ValueError, LookupError, TypeError):
            return [], [self._configured]
