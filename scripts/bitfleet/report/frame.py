"""Fill in a report's template, which extends `frame.html.j2`."""

from pathlib import Path

from jinja2 import Environment, FileSystemLoader

from bitfleet.protocol.text import printable


def filled(template: str, /, **values: object) -> str:
    """Render a template of this folder. Values are escaped unless they are marked as safe."""
    environment = Environment(loader=FileSystemLoader(Path(__file__).parent), autoescape=True)
    environment.filters["printable"] = printable
    return environment.get_template(template).render(values)
