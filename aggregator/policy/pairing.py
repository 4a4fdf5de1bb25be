"""The results of two models on the pictures that they have in common."""

from dataclasses import replace

from bitfleet.aggregator.policy.accuracy import Results, paired_with


def pair_results(one: Results, other: Results) -> tuple[Results, Results]:
    """Return two models' results on the same pictures, for the devices that have measured both.

    A fine-tuned model shares only the validation pictures with a pretrained one. Where devices do not report those,
    as agents of earlier releases do not, their totals have to do. Both parts are empty if no device has measured both.
    """
    on_all = _matched(one, other)
    on_validation = _matched(_validation_part(one), _validation_part(other))
    best = max(on_all, on_validation, key=lambda pair: len(pair[0]))
    if best[0]:
        return best
    devices = one.keys() & other.keys()
    return {device: one[device] for device in devices}, {device: other[device] for device in devices}


def _matched(own: Results, reference: Results) -> tuple[Results, Results]:
    paired = paired_with(own, reference)
    return {device: own[device] for device in paired}, paired


def _validation_part(results: Results) -> Results:
    parts = {device: result if result.is_partial else result.validation for device, result in results.items()}
    return {device: replace(part, is_partial=False) for device, part in parts.items() if part and part.pictures}
