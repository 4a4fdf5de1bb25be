"""Problems with plug-ins: one that the aggregator lacks, and devices that lack a job's codec."""

from collections.abc import Iterator

from sqlalchemy import select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.problem import Kind, Problem, Severity
from bitfleet.aggregator.health.wordings import subject
from bitfleet.aggregator.jobs.plugin_settings import missing_plugins
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.job_state import stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.plugin import FALLBACK_RECIPE
from bitfleet.protocol.codec.recipe import Recipe


def plugin_problems(session: JobSession, context: JobContext) -> Iterator[Problem]:
    missing = missing_plugins(context.job)
    for kind, name in missing:
        summary = f"On the aggregator, {plugins.why_missing(kind, name)}"
        remedy = "Install its package or change the setting, and restart the aggregator."
        if kind is plugins.Kind.CODEC:
            yield Problem(Kind.PLUGIN, Severity.WARNING, f"{summary}. Devices use {FALLBACK_RECIPE} instead", remedy)
        else:
            yield Problem(Kind.PLUGIN, Severity.CRITICAL, summary, remedy)
    if not missing:
        yield from _devices_without_codec(session, context)


def _devices_without_codec(session: JobSession, context: JobContext) -> Iterator[Problem]:
    recipes = [Recipe.parse(recipe) for recipe in context.job.all_recipes]
    if context.job.rates != FIXED or not all(recipe.is_plugin for recipe in recipes):
        return
    lacks_all = (~stored_devices.has_capability(recipe.quantizer) for recipe in recipes)
    lacking = select(Device.id).where(Device.job == context.name, ~Device.revoked, columns.HAS_SAMPLES, *lacks_all)
    if names := tuple(session.scalars(lacking.order_by(Device.id))):
        summary = f"Codec {recipes[0].quantizer} is missing on {subject(names)}, so {FALLBACK_RECIPE} is used there"
        remedy = "Install its package there, and restart the agent. If it is installed, see the agent's log."
        yield Problem(Kind.PLUGIN, Severity.INFO, summary, remedy, devices=names)
