"""The plug-ins that a job's settings name, and the recipe that replaces a codec where it is missing."""

from collections.abc import Collection

from bitfleet.aggregator.jobs.job import Job
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.base import FALLBACK_RECIPE
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.plugins import Kind


def missing_plugins(job: Job) -> list[tuple[Kind, str]]:
    """List the job's plug-ins that this aggregator cannot use."""
    settings = {Kind.CODEC: " ".join(job.all_recipes), Kind.MERGE_RULE: job.merge, Kind.BIT_POLICY: job.rates}
    named = {(kind, name) for kind, text in settings.items() for name in plugins.SETTING.findall(text)}
    return [(kind, name) for kind, name in sorted(named) if plugins.why_missing(kind, name)]


def usable_recipe(recipe: str, codecs: Collection[str]) -> str:
    """Return a recipe, or the default if it is a plug-in that this aggregator or a device with these `codecs` lacks."""
    parsed = Recipe.parse(recipe)
    if parsed.is_plugin and (not parsed.stages <= set(codecs) or plugins.why_missing(Kind.CODEC, parsed.quantizer)):
        return FALLBACK_RECIPE
    return recipe
