"""The plug-ins that a job's settings name, and the recipe that replaces a codec where it is missing."""

from collections.abc import Collection

from aggregator.settings.job import Job
from protocol import _plugins
from protocol._plugins import Kind
from protocol.codec._plugin import FALLBACK_RECIPE
from protocol.codec.recipe import Recipe


def missing_plugins(job: Job) -> list[tuple[Kind, str]]:
    """List the job's plug-ins that this aggregator cannot use."""
    settings = {Kind.CODEC: " ".join(job.all_recipes), Kind.MERGE_RULE: job.merge, Kind.BIT_POLICY: job.rates}
    named = {(kind, name) for kind, text in settings.items() for name in _plugins.SETTING.findall(text)}
    return [(kind, name) for kind, name in sorted(named) if _plugins.why_missing(kind, name)]


def usable_recipe(recipe: str, codecs: Collection[str]) -> str:
    """Return a recipe, or the default if it is a plug-in that this aggregator or a device with these `codecs` lacks."""
    parsed = Recipe.parse(recipe)
    if parsed.is_plugin and (not parsed.stages <= set(codecs) or _plugins.why_missing(Kind.CODEC, parsed.quantizer)):
        return FALLBACK_RECIPE
    return recipe
