"""Uptime monitors and container health checks send HEAD."""

from support.fleets.api_contexts import NO_TOKEN, api_context_of, client_of
from support.fleets.fleet import Fleet
from support.servers.mqtt_client import eventually


def test_head_has_the_status_and_type_of_get(fleet: Fleet) -> None:
    statuses = {"/healthz": 200, "/metrics": 200, "/api/v1/status": 200, "/api/v1/rounds/9": 404}
    with client_of(api_context_of(fleet)) as http:
        for path, status in statuses.items():
            head, get = http.head(path), http.get(path)
            assert (head.status_code, head.headers["content-type"]) == (status, get.headers["content-type"]), path
        assert http.head("/api/v1/users", headers=NO_TOKEN).status_code == 401


def test_head_does_not_keep_an_event_stream_open(fleet: Fleet) -> None:
    api = api_context_of(fleet)
    with client_of(api) as http:
        assert http.head("/api/v1/events").status_code == 200
        assert http.get("/healthz").status_code == 200
        eventually(lambda: not api.feed._listeners, "the stream ends")
