"""Time limits for a service's calls to plug-ins.

Python cannot stop a call, so each runs in a thread that can be left behind. Until that call returns, further calls to
its plug-in fail immediately. A plug-in is never called by two threads at once.
"""

from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import wait
from threading import Lock
from typing import Any, Final

from bitfleet.common.threads import call_in_thread
from bitfleet.protocol.plugins import Kind, Plugin

LIMITS_S: Final = {Kind.CODEC: 15.0, Kind.BIT_POLICY: 15.0, Kind.MERGE_RULE: 45.0}
"""The coordinator waits for a codec or a policy, and a command waits 30 s for it. New labels wait for a rule."""
S_PER_VALUE: Final = 3e-6
"""Extra time for large arrays: 100 s to merge three updates of a ResNet18."""

_TURNS: Final = defaultdict[tuple[Kind, str], Lock](Lock)


def call_with_limit(plugin: Plugin, method: str, values: int, run: Callable[[], Any]) -> Any:
    """Return the result of `run`. Raises PluginError if it fails, or if it or an earlier call is overdue."""
    limit_s = LIMITS_S[plugin.kind] + S_PER_VALUE * values

    def end_hang(_: object) -> None:
        plugin.hang = ""

    with _TURNS[plugin.kind, plugin.name]:
        if hang := plugin.hang:
            raise plugin.error(hang)
        result = call_in_thread(plugin.name, run)
        if not wait([result], limit_s).done:
            hang = plugin.hang = f"{method} has not returned within {limit_s:.0f} s"
            result.add_done_callback(end_hang)
            raise plugin.error(hang)
    return result.result()
