"""Carry a device's own classifier over to the next version on the same backbone. That needs no pictures."""

from dataclasses import replace

import numpy as np

from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.protocol.classifier import confidence, regions, site
from bitfleet.protocol.classifier.confidence import factor_of
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.metadata import facts_in


def keep_unchanged(own: PersonalClassifier, old_file: bytes, new_file: bytes) -> PersonalClassifier | None:
    """Answer as before, for the moment that adapting takes. None if the files' features or classes differ."""
    old_facts = facts_in(old_file)
    if not _have_same_features(old_facts, facts_in(new_file), "class_names"):
        return None
    return replace(own, facts={**confidence.unknown_entries(old_facts), **own.facts}, is_provisional=True)


def _have_same_features(old_facts: dict[str, str], new_facts: dict[str, str], *more_keys: str) -> bool:
    keys = ("backbone", "precision", *more_keys)
    return "backbone" in old_facts and all(old_facts.get(key) == new_facts.get(key) for key in keys)


def carry_over(own: PersonalClassifier, old_file: bytes, new_file: bytes) -> PersonalClassifier | None:
    """Add to the new file what the device has added to the old one. None if their features differ.

    Keeping the old weights instead would hide the fleet's new labels from a device without the energy to adapt.
    """
    old_facts = facts_in(old_file)
    new_facts = facts_in(new_file)
    if not _have_same_features(old_facts, new_facts):
        return None
    new = LinearClassifier.from_file(new_file)
    is_kept_K = np.isin(own.labels_K, [at for at, name in enumerate(new.names) if name])
    labels_K = own.labels_K[is_kept_K]
    change_KJ = own.layer_KJ[is_kept_K] - LinearClassifier.from_file(old_file).layer_OJ[labels_K]
    layer_KJ = new.layer_OJ[labels_K] + change_KJ * factor_of(new_facts) / factor_of(old_facts)
    facts = {key: own.facts[key] for key in (site.DEVICE_LEARNED_FROM, site.DEVICE_KEY) if key in own.facts}
    of_site = confidence.regions_in(own.facts)[len(confidence.regions_in(old_facts)) :]
    if of_site and new.unknown is not None:
        facts[regions.REGIONS_KEY] = regions.encode_regions([*confidence.regions_in(new_facts), *of_site])
    stored_KJ = site.rounded_as_in_file(layer_KJ)
    return replace(own, labels_K=labels_K, layer_KJ=stored_KJ, facts=facts, is_provisional=True)
