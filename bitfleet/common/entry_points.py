"""Loads the plug-ins of installed packages. Programs do this once, when they start."""

import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Final

from bitfleet.protocol import plugins
from bitfleet.protocol.plugins import MAX_NAME, PREFIX, SETTING, Kind, Plugin, PluginError, describe

GROUPS: Final = {
    Kind.CODEC: "bitfleet.codecs",
    Kind.MERGE_RULE: "bitfleet.merge_rules",
    Kind.BIT_POLICY: "bitfleet.bit_policies",
}

log = logging.getLogger(__name__)


@cache
def load_installed(kind: Kind) -> None:
    """Register the installed plug-ins of a kind. One that cannot be loaded is logged and left out."""
    by_name = defaultdict[str, list[EntryPoint]](list)
    for entry in entry_points(group=GROUPS[kind]):
        by_name[PREFIX + entry.name].append(entry)
    for name, entries in by_name.items():
        try:
            plugins.register(_load(kind, name, entries))
        except PluginError as error:
            log.warning("%s", error)
            plugins.unregister(kind, name, str(error))


def _load(kind: Kind, name: str, entries: Sequence[EntryPoint]) -> Plugin:
    if not SETTING.fullmatch(name):
        expected = f"up to {MAX_NAME} lower-case letters, digits, - and _, beginning with a letter"
        raise PluginError(f"{kind} {name}: its name is invalid: expected {expected}")
    if len(entries) > 1:
        packages = sorted(entry.dist.name if entry.dist else entry.value for entry in entries)
        raise PluginError(f"{kind} {name}: the packages {' and '.join(packages)} use the same name; uninstall one")
    try:
        given = entries[0].load()
    except (Exception, SystemExit) as error:
        raise PluginError(f"{kind} {name}: importing {entries[0].value} raised {describe(error)}") from error
    return Plugin.create(kind, name, given)
