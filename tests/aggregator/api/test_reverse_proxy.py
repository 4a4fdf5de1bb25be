"""Behind a real nginx, a visitor needs a token, whatever the proxy and the Host header say."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, is_problem, served
from support.fleets.fleet import Fleet
from support.servers.nginx import AGGREGATOR, PREFIX, proxied

from bitfleet.aggregator.api.users import WRONG_AT_MOST

pytestmark = pytest.mark.processes
BARE = f"location {PREFIX}/ {{ proxy_pass {AGGREGATOR}/; proxy_http_version 1.1; }}"
"""The defaults since nginx 1.29.7. Nothing tells such a request from that of a program on this machine."""
SUMMARY = "/api/v1/summary"


@pytest.fixture
def direct(fleet: Fleet) -> Iterator[str]:
    with served(api_context_of(fleet)) as url:
        yield url


def test_reading_through_a_proxy_needs_a_token(direct: str, tmp_path: Path) -> None:
    for name, location in {"documented": {}, "bare": {"location": BARE}}.items():
        (folder := tmp_path / name).mkdir()
        with proxied(direct, folder, **location) as url, httpx.Client(base_url=url + PREFIX, trust_env=False) as client:
            for host in ("fleet.example.org", "127.0.0.1", "localhost"):
                for path in (SUMMARY, "/api/v1/devices", "/metrics"):
                    is_problem(client.get(path, headers={"Host": host}), 401, "admin-token")
                assert client.get(SUMMARY, headers={"Host": host} | ADMIN).status_code == 200


@pytest.mark.linux
def test_one_visitors_wrong_tokens_do_not_throttle_another(direct: str, tmp_path: Path) -> None:
    def ask(visitor: str, token: str, **headers: str) -> int:
        with httpx.Client(transport=httpx.HTTPTransport(local_address=visitor)) as client:
            answer = client.get(url + PREFIX + SUMMARY, headers={"Authorization": f"Bearer {token}", **headers})
            return answer.status_code

    with proxied(direct, tmp_path) as url:
        codes = [ask("127.0.0.2", "wrong", **{"X-Forwarded-For": f"10.0.0.{n}"}) for n in range(WRONG_AT_MOST + 1)]
        assert codes == [401] * WRONG_AT_MOST + [429]
        assert ask("127.0.0.3", "wrong") == 401


def test_an_agent_is_not_too_large_for_the_proxy(direct: str, tmp_path: Path) -> None:
    with proxied(direct, tmp_path) as url:
        answer = httpx.post(f"{url}{PREFIX}/api/v1/agents", content=bytes(2 << 20), headers=ADMIN, trust_env=False)
    assert answer.status_code != 413, answer.text
    assert answer.headers["content-type"] == "application/problem+json"
