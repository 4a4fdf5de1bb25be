"""The manual builds as a site in strict mode. The site has every page, can be searched, and needs no other host."""

import re
from pathlib import Path

import pytest
from docs.markdown import MANUAL

from docs import site

UNRENDERED = re.compile(r"<(?:p|li)>(?:(?!</?(?:p|li|pre)\b).)*?(?:```|\n *[-|] |\n *\d+\. ).{0,60}", re.DOTALL)
"""A code block, list or table inside a paragraph. Unlike GitHub, the site needs a blank line first."""
LOADED_ELSEWHERE = re.compile(r'<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"')
"""The theme would fetch Mermaid from a CDN, so diagrams are SVG files."""


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("site")
    problems = site.build(output)
    assert not problems, problems
    return output


@pytest.mark.processes
def test_every_page_is_in_the_navigation_and_the_search_index(built: Path) -> None:
    navigation = str(site.navigation((MANUAL / site.INDEX).read_text()))
    pages = [page.relative_to(MANUAL).as_posix() for page in MANUAL.rglob("*/*.md")]
    searched = (built / "search.json").read_text()
    assert [page for page in pages if f"'{page}'" not in navigation] == []
    assert [page for page in pages if f'"{page.removesuffix(".md")}/' not in searched] == []


@pytest.mark.processes
@pytest.mark.parametrize("fault", [UNRENDERED, LOADED_ELSEWHERE], ids=["unrendered", "loaded-elsewhere"])
def test_no_page_has_the_fault(fault: re.Pattern[str], built: Path) -> None:
    found = {str(page.relative_to(built)): fault.findall(page.read_text()) for page in built.rglob("*.html")}
    assert {page: faults for page, faults in found.items() if faults} == {}


@pytest.mark.processes
def test_a_broken_link_fails_the_build(tmp_path: Path) -> None:
    manual = tmp_path / "manual"
    manual.mkdir()
    (manual / site.INDEX).write_text("# Manual\n\nSee [below](#nowhere).\n")
    assert "anchor does not exist" in site.build(tmp_path / "site", manual)
    assert not (tmp_path / "site").exists()
