"""Problems of the aggregator's own process. None of them needs the coordinator to be found."""

from collections.abc import Iterator
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.storage.tables import MAIN
from bitfleet.protocol import plugins

LAG_S: Final = 30.0
"""From here on, commands fail."""


def aggregator_problems(context: JobContext) -> Iterator[Problem]:
    if error := context.hold_out_error:
        summary = f"The test pictures cannot be read, so the earlier ones stay in use: {error}"
        yield Problem(Kind.TEST_PICTURES, Severity.WARNING, summary, "Put them back, or change the setting 'holdout'.")
    if context.name != MAIN:
        return
    if (lag_s := context.fleet.lag_s()) >= LAG_S:
        summary = "The aggregator is too busy to handle commands, or messages from devices"
        remedy = "Check its machine's load, memory and disk. If it stays busy, restart it."
        yield Problem(Kind.BUSY, Severity.CRITICAL, summary, remedy, since=context.fleet.clock() - lag_s)
    for plugin in plugins.hanging():
        summary = f"The {plugin.kind} {plugin.name} hangs: {plugin.hang}"
        remedy = "Repair it or change the setting, and restart the aggregator."
        yield Problem(Kind.FAILING, Severity.CRITICAL, summary, remedy)
