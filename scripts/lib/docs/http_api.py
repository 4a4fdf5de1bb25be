"""The lists of all routes of the HTTP API, one for each role."""

from typing import Final

from fastapi.openapi.utils import get_openapi
from fastapi.routing import APIRoute

from bitfleet.aggregator.api.app import ROUTERS
from bitfleet.aggregator.roles import least
from docs.markdown import bullets, prose

COMMON: Final = frozenset({"job", "limit", "cursor"})
"""Query parameters that the page explains once."""


def routes() -> list[APIRoute]:
    """All routes of the API that are documented, by path."""
    every = (route for router in ROUTERS for route in router.routes)
    documented = (route for route in every if isinstance(route, APIRoute) and route.include_in_schema)
    return sorted(documented, key=lambda route: (route.path, _method(route)))


def parts(_page: str) -> dict[str, str]:
    described = get_openapi(title="bitfleet", version="1", routes=routes())["paths"]
    by_role: dict[str, list[str]] = {}
    for route in routes():
        parameters = described[route.path_format][_method(route).lower()].get("parameters", ())
        names = [f"`{each['name']}`" for each in parameters if each["in"] == "query" and each["name"] not in COMMON]
        query = f" ({', '.join(names)})" if names else ""
        purpose = prose(route.description).partition(". ")[0].removesuffix(".")
        item = f"`{_method(route)} {route.path}`{query}: {purpose}."
        by_role.setdefault(least(route.name).value, []).append(item)
    return {role: bullets(items) for role, items in by_role.items()}


def _method(route: APIRoute) -> str:
    return min(route.methods or ())
