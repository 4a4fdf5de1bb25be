"""A virtual DOM: a page is drawn as plain nodes, and only what differs from the last drawing is sent to the browser.

This preserves the user's input, selection and focus while the figures around them change.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Self

from nicegui import ui
from nicegui.element import Element
from nicegui.elements.mixins.text_element import TextElement
from nicegui.events import GenericEventArguments
from starlette.datastructures import URL, QueryParams
from starlette.requests import Request

from bitfleet.aggregator.dashboard.reverse_proxy import outside
from bitfleet.aggregator.storage.tables import MAIN

CHART: Final = "chart"
"""The tag of a node that ECharts draws; its options are its props."""

Handler = Callable[[Any], object]
Identity = tuple[str | int, ...]

_open: ContextVar[tuple["Node", ...]] = ContextVar("open", default=())


@dataclass(eq=False, slots=True)
class Node:
    """An element to show. A node created inside another node's `with` block becomes its child.

    Attributes:
        text: None if the element has no text, or a script in the browser fills it in.
        key: distinguishes it from siblings with the same tag when siblings are added or removed.
        handlers: by event. `scripts` holds the JavaScript for each event, which may pass arguments to `emit`.
    """

    tag: str
    text: str | None = None
    props: dict[str, Any] = field(default_factory=dict)
    key: str = ""
    handlers: dict[str, Handler] = field(default_factory=dict)
    scripts: dict[str, str] = field(default_factory=dict)
    children: list["Node"] = field(default_factory=list)

    def __post_init__(self) -> None:
        if parents := _open.get():
            parents[-1].children.append(self)

    def __enter__(self) -> Self:
        _open.set((*_open.get(), self))
        return self

    def __exit__(self, *_: object) -> None:
        _open.set(_open.get()[:-1])

    def on(self, event: str, handler: Handler, script: str = "() => emit()") -> Self:
        self.handlers[event], self.scripts[event] = handler, script
        return self

    @property
    def kind(self) -> Identity:
        """The properties that cannot change without replacing the element."""
        return (self.tag, self.text is None, self.key, *self.scripts, *self.scripts.values())


def drawn(draw: Callable[[], object]) -> list[Node]:
    """The nodes that `draw` makes."""
    before = _open.get()
    _open.set(())
    try:
        with Node("div") as root:
            draw()
    finally:
        _open.set(before)
    return root.children


class Branch:
    """Keeps the children of a browser element in sync with a list of nodes."""

    def __init__(self, element: Element) -> None:
        self.element = element
        self._shown: dict[Identity, _Leaf] = {}

    def show(self, nodes: Sequence[Node]) -> None:
        """Change what differs from the nodes that were shown before."""
        before = self._shown
        self._shown = {}
        for identity, node in _identified(nodes):
            leaf = before.pop(identity, None)
            if leaf is None:
                with self.element:
                    leaf = _Leaf(node)
            leaf.become(node)
            self._shown[identity] = leaf
        for leaf in before.values():
            leaf.element.delete()
        ordered = [leaf.element for leaf in self._shown.values()]
        children = self.element.default_slot.children
        if children != ordered:
            children[:] = ordered
            self.element.update()


def _identified(nodes: Sequence[Node]) -> Iterator[tuple[Identity, Node]]:
    """Each node with its kind and its place among those of the same kind."""
    places = Counter[Identity]()
    for node in nodes:
        places[node.kind] += 1
        yield (*node.kind, places[node.kind]), node


class _Leaf:
    """One element in the browser, and the node that it shows."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.element = _element(node)
        self._branch = Branch(self.element)
        for event, script in node.scripts.items():
            self.element.on(event, partial(self._dispatch, event), js_handler=script)
        self._branch.show(node.children)

    def _dispatch(self, event: str, arguments: GenericEventArguments) -> object:
        return self._node.handlers[event](arguments.args)

    def become(self, node: Node) -> None:
        before = self._node
        self._node = node
        if before is node:
            return
        if before.props != node.props:
            with self.element.props.suspend_updates():
                for name in before.props.keys() - node.props.keys():
                    del self.element.props[name]
                self.element.props.update(_sent(self.element, node.props))
            self.element.update()
        if isinstance(self.element, TextElement) and before.text != node.text:
            self.element.set_text(node.text or "")
        self._branch.show(node.children)


def _element(node: Node) -> Element:
    element = ui.echart({}, renderer="svg") if node.tag == CHART else _plain(node)
    with element.props.suspend_updates():
        element.props.update(_sent(element, node.props))
    return element


def _plain(node: Node) -> Element:
    return Element(node.tag) if node.text is None else TextElement(tag=node.tag, text=node.text)


def _sent(element: Element, props: dict[str, Any]) -> dict[str, Any]:
    """Add the reverse proxy's prefix and the current job to links."""
    ours = {name: path for name in ("href", "action") if str(path := props.get(name, "")).startswith("/")}
    if not ours:
        return props
    request = element.client.request
    return props | {name: outside(request, _in_job(request, path)) for name, path in ours.items()}


def _in_job(request: Request, path: str) -> str:
    """A link stays in the job of its page, unless it names another one."""
    job = request.query_params.get("job", MAIN)
    if job == MAIN or path.startswith("/api/") or "job" in QueryParams(URL(path).query):
        return path
    return str(URL(path).include_query_params(job=job))
