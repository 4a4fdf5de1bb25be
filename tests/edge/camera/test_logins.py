"""Logins and certificates, at every kind of address that the owner can name."""

import hashlib
import os
import re
import select
import socket
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from urllib.parse import urlsplit

import pytest
from camera_support import picture
from cameras.network_camera import rtsp_camera
from cameras.scenes import jpeg
from source_support import be_impatient, needs_rtsp, reading, says, sees
from support.commands.edge_support import reply, serving
from support.servers.brokers import home_broker
from support.servers.mqtt_client import MqttClient
from support.servers.programs import needs

from bitfleet.edge.camera import http_client
from bitfleet.edge.camera.connections import CameraError, LoginRejected
from bitfleet.edge.camera.http_client import post
from bitfleet.edge.camera.page.access import CERTIFICATE_FILE, make_certificate
from bitfleet.edge.camera.sources import feed
from bitfleet.edge.settings.camera import CameraConfig
from bitfleet.edge.settings.checks import ConfigError

PASSWORD, TYPED = 'p#ß:[5%] "@+', 'p%23ß:[5%25] "@+'
MD5 = 'Digest realm="a, \\"cam\\"", nonce="n"'
SHA256 = f'{MD5}, qop="auth,auth-int", algorithm=SHA-256, opaque="o"'


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    be_impatient(monkeypatch)


def is_right(header: str, method: str) -> bool:
    header = header.encode("latin-1").decode()
    got = {name: quoted or plain for name, quoted, plain in re.findall(r'(\w+)=(?:"([^"]*)"|([^, ]*))', header)}

    def digest(*parts: str) -> str:
        return hashlib.new(got.get("algorithm", "md5").replace("-", ""), ":".join(parts).encode()).hexdigest()

    counted = [got[name] for name in ("nc", "cnonce", "qop") if name in got]
    expected = digest(digest('admin:a, "cam"', PASSWORD), "n", *counted, digest(method, got.get("uri", "")))
    return got.get("response") == expected or header == f"Basic {b64encode(f'admin:{PASSWORD}'.encode()).decode()}"


def guarded(challenge: str, logins: list[str]):
    def answer(request) -> None:
        request.rfile.read(int(request.headers.get("Content-Length", 0)))
        if header := request.headers.get("Authorization", ""):
            logins.append(header)
        if is_right(header, request.command):
            reply(request, 200, jpeg(picture("red")))
        else:
            reply(request, 401, b"", WWW_Authenticate=challenge)

    return answer


@contextmanager
def in_front_of(url: str, pem: Path | None = None, rewrite=lambda _, piece: piece) -> Iterator[str]:
    """Relay connections to a server, with TLS if there is a certificate. Yields host and port."""

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with (
                suppress(OSError),
                socket.create_connection(("127.0.0.1", urlsplit(url).port)) as server,
                context.wrap_socket(self.request, server_side=True) if pem else self.request as client,
            ):
                while piece := (line := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                    server.sendall(rewrite(client, piece)) if line is client else client.sendall(piece)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if pem:
        context.load_cert_chain(pem)
    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as front:
        Thread(target=front.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{front.server_address[1]}"
        finally:
            front.shutdown()


@pytest.fixture
def pem(tmp_path: Path) -> Path:
    make_certificate(tmp_path, CameraConfig())
    return tmp_path / CERTIFICATE_FILE


def pin_of(pem: Path) -> str:
    certificate = "-----BEGIN CERTIFICATE" + pem.read_text().partition("-----BEGIN CERTIFICATE")[2]
    return f"#sha256={hashlib.sha256(ssl.PEM_cert_to_DER_cert(certificate)).hexdigest()}"


def test_the_example_of_rfc_7616(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client.secrets, "token_hex", lambda _: "f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ")
    challenge = 'Digest realm="http-auth@example.org", qop="auth, auth-int", algorithm=SHA-256,'
    challenge += ' nonce="7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v"'
    answer = http_client.Login(
        urlsplit("http://Mufasa:Circle of Life@example.org"), http_client.challenges_in([challenge])
    )
    assert "753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1" in answer.header("GET", "/dir/index.html")


@pytest.mark.parametrize("challenge", ["Basic", "", MD5, SHA256, f"NTLM, {MD5}, algorithm=SM3, Basic, {SHA256}"])
def test_an_odd_password_logs_in(challenge: str) -> None:
    logins = []
    with serving(guarded(challenge, logins)) as url:
        with reading(url := url.replace("//", f"//admin:{TYPED}@") + "/snap?size=ä b") as running:
            sees(running, "red")
        post(CameraConfig.parse({"when": [{"post": url}]}).when[0].post, b"{}", "application/json", 60)
    assert {each.split()[0] for each in logins} == {"Digest" if "Digest" in challenge else "Basic"}


def test_a_login_reaches_no_other_server() -> None:
    logins = []
    with (
        serving(guarded("Basic", logins)) as other,
        serving(lambda each: reply(each, 302, b"", Location=other)) as url,
        reading(url.replace("//", f"//admin:{TYPED}@")) as running,
    ):
        says(running, "status 401")
    assert not logins


def test_a_rejected_login_is_tried_once_and_again_after_a_long_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feed, "REJECTED_S", (0.0001, 600))
    logins = []
    with serving(guarded(SHA256, logins)) as url:
        with reading(url := url.replace("//", "//admin:wrong@")) as running:
            assert "wrong" not in says(running, "check the user name and password; the next try is after 10 min")
        assert len(logins) == 2
        with pytest.raises(LoginRejected, match=r"^127\.0\.0\.1:\d+ responds with status 401"):
            post(url, b"{}", "application/json", 60)
        assert len(logins) == 3


@pytest.mark.processes
def test_brokers_and_programs_are_not_asked_again_either(tmp_path: Path) -> None:
    needs("mosquitto")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (settings := tmp_path / "broker.conf").write_text(f"listener {port} 127.0.0.1\nallow_anonymous false\n")
    path = {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
    with subprocess.Popen(["mosquitto", "-c", settings], stderr=subprocess.DEVNULL, env=path) as mosquitto:
        try:
            with reading(f"mqtt://me:wrong@127.0.0.1:{port}/cat") as running:
                says(running, "after 5 min")
        finally:
            mosquitto.kill()
    with reading(command=["sh", "-c", "echo 401 Unauthorized >&2"]) as running:
        says(running, "after 5 min")


@pytest.mark.processes
def test_an_rtsp_camera_with_md5_sha256_and_tls(pem: Path) -> None:
    needs_rtsp()
    with rtsp_camera(PASSWORD) as (_, url):
        with reading(url) as running:
            sees(running, "blue")
        with reading(url.replace("admin:", "admin:wrong")) as running:
            says(running, "rejected; the next try is after 5 min")
    with rtsp_camera(PASSWORD, pem) as (_, url):
        with reading(url) as running:
            says(running, pin_of(pem))
        with reading(url + pin_of(pem)) as running:
            sees(running, "blue")
    logins = []

    def demand_sha256(client: socket.socket, piece: bytes) -> bytes:
        text = piece.decode("latin-1")
        header = re.search("Authorization: (.*)\r", text)
        if piece.startswith(b"$") or (header and is_right(header[1], text.split()[0]) and "SHA-256" in text):
            return piece
        logins.extend([header[1]] if header else [])
        number = re.search(r"CSeq: \d+", text)[0]
        client.sendall(f"RTSP/1.0 401 Unauthorized\r\n{number}\r\nWWW-Authenticate: {SHA256}\r\n\r\n".encode())
        return b""

    with rtsp_camera("") as (_, url), in_front_of(url, rewrite=demand_sha256) as host:
        with reading(f"rtsp://admin:{TYPED}@{host}/cam") as running:
            sees(running, "blue")
        with reading(f"rtsp://admin:wrong@{host}/cam") as running:
            says(running, "after 5 min")
    assert len(logins) == 1


def test_a_cameras_own_certificate_is_trusted_by_its_fingerprint(pem: Path) -> None:
    logins = []
    with serving(guarded("Basic", logins)) as plain, in_front_of(plain, pem) as host:
        url = CameraConfig.parse({"source": f"https://admin:{TYPED}@{host}/snap"}).source
        for pin, what in (("", "is not trusted"), ("#sha256=" + "0" * 64, "has changed")):
            with reading(url + pin) as running:
                assert says(running, what).endswith(pin_of(pem))
            with pytest.raises(CameraError, match=pin_of(pem)):
                post(url + pin, b"{}", "application/json", 60)
        assert not logins
        post(url + pin_of(pem), b"{}", "application/json", 60)
        with reading(f"{url}#sha256={':'.join(re.findall('..', pin_of(pem)[8:].upper()))}") as running:
            sees(running, "red")


@pytest.mark.processes
def test_a_brokers_own_certificate_too(pem: Path, tmp_path: Path) -> None:
    needs("mosquitto")
    with home_broker(tmp_path) as url, MqttClient(url, "frigate") as frigate:
        frigate.publish("door/cat", jpeg(picture("red")), retain=True)
        with in_front_of(f"mqtt://{url.host}:{url.port}", pem) as host:
            with reading(f"mqtts://{host}/door/#") as running:
                says(running, pin_of(pem))
            with reading(f"mqtts://{host}/door/#{pin_of(pem)}") as running:
                sees(running, "red")


@pytest.mark.parametrize(
    "table", [{"source": "https://cam/#sha256=12"}, {"mqtt": f"mqtt://broker#sha256={'0' * 64}"}, {"rotate": 45}]
)
def test_a_setting_that_would_have_no_effect_is_rejected(table: dict) -> None:
    with pytest.raises(ConfigError, match=r"expected (64 hexadecimal|0, 90)"):
        CameraConfig.parse(table)
