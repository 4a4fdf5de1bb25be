"""Sentences are for people. The aggregator decides by codes, so that rewording a message changes no behaviour."""

import ast
import re
from importlib import import_module
from pathlib import Path

import pytest

from bitfleet.aggregator.planner import waits
from bitfleet.aggregator.rounds import closing, gate, leaves
from bitfleet.protocol.classifier.accuracy import NOT_KNOWN
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
SENTENCE = re.compile(r"[A-Za-z]{2,} [A-Za-z]")
SEARCHES = {"startswith", "endswith", "contains", "like", "in_", "not_in", "find", "index"}
READ_OTHERS_WORDS = (
    "aggregator/storage/migrations",
    "aggregator/storage/database.py",
    "aggregator/storage/postgres.py",
)
"""They read the notes of earlier releases, and the errors of databases."""
STORED = {
    closing.WENT_OFFLINE: "went offline",
    gate.FAR_LARGER: "its update is far larger than the others",
    gate.MORE_PICTURES: "its update is larger than the others, but it also has more pictures",
    leaves.TOO_LATE: "came too late to count",
    waits.LEAF: "leaf aggregator ",
}
"""Databases hold these phrases as codes, so changing one needs a migration."""


def literals(node):
    """Yield the strings that an operand consists of."""
    match node:
        case ast.Constant(value=str(text)):
            yield text
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts) | ast.JoinedStr(values=parts):
            for part in parts:
                yield from literals(part)
        case ast.Dict(keys=parts):
            for part in parts:
                yield from literals(part)


def operands(node):
    match node:
        case ast.Compare():
            return [node.left, *node.comparators]
        case ast.Call(func=ast.Attribute(attr=method)) if method in SEARCHES:
            return node.args
        case ast.Call(func=ast.Attribute(value=ast.Dict() as table, attr="get")):
            return [table]
        case ast.MatchValue():
            return [node.value]
    return []


def compared_sentences(source):
    compared = (operand for node in ast.walk(ast.parse(source)) for operand in operands(node))
    return [text for operand in compared for text in literals(operand) if SENTENCE.search(text)]


@pytest.mark.scenario
def test_the_aggregator_compares_nothing_with_the_words_of_a_message():
    paths = [path.relative_to(ROOT).as_posix() for path in (ROOT / "aggregator").rglob("*.py")]
    own = [path for path in paths if not path.startswith(READ_OTHERS_WORDS)]
    assert [(path, text) for path in own for text in compared_sentences((ROOT / path).read_text())] == []


def test_nor_with_a_constant_that_holds_a_message():
    found = []
    for folder in ("allocation", "health", "ladder", "policy", "rounds"):
        for path in (ROOT / "aggregator" / folder).rglob("*.py"):
            module = import_module(".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"))
            compared = (operand for node in ast.walk(ast.parse(path.read_text())) for operand in operands(node))
            names = {node.id for operand in compared for node in ast.walk(operand) if isinstance(node, ast.Name)}
            values = (getattr(module, name, None) for name in names)
            found += [(path.name, each) for each in values if isinstance(each, str) and SENTENCE.search(each)]
    allowed = {*STORED, NEEDS_OPERATOR, NOT_KNOWN}  # a prefix on the wire, and a phrase that takes a comma
    assert [(name, text) for name, text in found if text not in allowed] == []


def test_stored_phrases_keep_their_words():
    assert list(STORED) == list(STORED.values())


@pytest.mark.parametrize(
    "source",
    [
        'row.note == "went offline"',
        'row.note.startswith(f"back to version {number}")',
        '{"it came too late": 1}.get(row.note)',
    ],
)
def test_a_compared_sentence_is_found(source):
    assert len(compared_sentences(source)) == 1
