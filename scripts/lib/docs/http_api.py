"""The table of all routes of the HTTP API."""

from fastapi.openapi.utils import get_openapi
from fastapi.routing import APIRoute

from bitfleet.aggregator.api.app import ROUTERS
from bitfleet.aggregator.roles import least
from docs.markdown import prose, table


def routes() -> list[APIRoute]:
    """All routes of the API that are documented, by path."""
    every = (route for router in ROUTERS for route in router.routes)
    documented = (route for route in every if isinstance(route, APIRoute) and route.include_in_schema)
    return sorted(documented, key=lambda route: (route.path, _method(route)))


def parts(_page: str) -> dict[str, str]:
    described = get_openapi(title="bitfleet", version="1", routes=routes())["paths"]
    rows = []
    for route in routes():
        parameters = described[route.path_format][_method(route).lower()].get("parameters", ())
        query = ", ".join(f"`{each['name']}`" for each in parameters if each["in"] == "query")
        purpose = prose(route.description.partition("\n\n")[0])
        rows.append([f"`{_method(route)} {route.path}`", least(route.name).value, purpose, query])
    return {"routes": table(["request", "role", "purpose", "query parameters"], rows)}


def _method(route: APIRoute) -> str:
    return min(route.methods or ())
