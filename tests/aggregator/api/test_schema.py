"""The API matches its description: whatever a client sends, the response is one that /openapi.json lists.

Schemathesis generates valid and invalid requests from the description, and checks each response's status, type and
body.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import Unsatisfiable
from support.fleets.api_contexts import ADMIN, api_context_of
from support.fleets.fleet import Fleet

from bitfleet.aggregator.api.app import build_app

EXAMPLES = 6
"""Examples per operation and mode. More would take longer and find little else."""
STREAM = "/api/v1/events"
"""This stream never ends; test_feed covers it."""
BUNDLE = "POST /api/v1/agents"
"""Random data is never a valid bundle; test_cli sends a real one."""
ANYTHING = {
    *("/api/v1/blobs/{digest}", "/api/v1/networks/{digest}"),
    *("/api/v1/updates/{task}", "/api/v1/tokens/{token}", "/metrics"),
}
"""These routes accept any text, so the search for an invalid request would be long and futile."""
SETTINGS = settings(
    max_examples=EXAMPLES,
    database=None,
    derandomize=True,
    phases=[Phase.generate],
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The application of a fleet that has trained a round. Commands run immediately."""
    fleet = Fleet(tmp_path_factory.mktemp("schema"))
    devices = fleet.connected("pi-1", "pi-2")
    fleet.until("collecting")
    for device in devices:
        device.deliver_update()
    fleet.run()
    yield build_app(api_context_of(fleet))
    fleet.context.store.close()


@pytest.mark.parametrize("good", [True, False])
@pytest.mark.usefixtures("small_usual")
@pytest.mark.slow
def test_every_response_matches_the_description(app: Any, *, good: bool) -> None:
    schemathesis = import_module("schemathesis")  # imported late, since it would cost every worker seconds
    mode = schemathesis.GenerationMode.POSITIVE if good else schemathesis.GenerationMode.NEGATIVE
    asked = set()
    schema = schemathesis.openapi.from_asgi("/openapi.json", app)
    rejection = schema.config.checks.negative_data_rejection
    rejection.expected_statuses = [*rejection.expected_statuses, "413"]  # an overlong list is rejected unread
    for found in schema.get_all_operations():
        operation = found.ok()
        if operation.path == STREAM or (good and operation.label == BUNDLE):
            continue
        if not good and operation.path in ANYTHING:
            continue

        @SETTINGS
        @given(case=operation.as_strategy(generation_mode=mode))
        def ask(case: Any) -> None:
            if good and case.query:
                case.query.pop("cursor", None)  # the schema cannot describe valid cursors; test_paging covers them
            case.call_and_validate(headers=ADMIN)
            asked.add(case.operation.label)

        try:
            ask()
        except Unsatisfiable:
            assert not good, operation.label
    assert {"GET /api/v1/rounds", "POST /api/v1/tokens", "PUT /api/v1/devices/{name}/budget"} <= asked
    assert len(asked) >= (24 if good else 12)
