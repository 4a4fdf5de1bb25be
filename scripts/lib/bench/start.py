"""What a few labels do to a fleet that starts from a model, on its set's test pictures.

    scripts/bench/start --data SETS/{waste,fruit,trail,meters,pcb,dice,cards}

The start has 20 pictures of each class, and one device gets 5 others. The aggregator's and the agent's code fit the
classifiers to the features of a pretrained network, without flips.
"""

from collections import defaultdict
from copy import copy
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
from evidence import at_least, measured

from bench.harness import finish, limited, options, progress, scratch
from bench.unknown import Trial, codes_of, run_backbone
from bitfleet.edge.inference.classifier.feature_cache import Features, sums_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import Personalizer, SiteLearner
from bitfleet.protocol.classifier import confidence, ridge
from bitfleet.protocol.classifier.linear import LinearClassifier
from bitfleet.protocol.classifier.regions import noise_pictures
from bitfleet.protocol.classifier.site import for_stored_features
from bitfleet.protocol.classifier.start import StartClassifier
from bitfleet.protocol.model.feature_layers import roots_of

START_PICTURES: Final = 20
NEW_PICTURES: Final = 5
DRAWS: Final = 8


def main() -> None:
    parser = options(__doc__, quick="one draw, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER")
    parser.add_argument("--pretrained", default="resnet18:W4A4@96", metavar="NETWORK:RUNG")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the model and features here")
    arguments = parser.parse_args()
    trial = Trial({each.name: each.resolve() for each in arguments.data}, {}, arguments.keep or scratch())
    model = trial.model(arguments.pretrained)
    percents = defaultdict[str, dict[str, float]](dict)
    for name in progress(list(trial.sets), "sets"):
        train, test = (trial.features(model, trial.sets[name] / part) for part in ("train", "test"))
        draws = [_classifiers(model, train, seed) for seed in range(1 if arguments.quick else DRAWS)]
        for kind in draws[0]:
            percents[kind][name] = 100 * fmean(
                each[kind].test(codes_of(test), test.labels_N).accuracy for each in draws
            )
    figures = []
    for kind, by_set in percents.items():
        bound = at_least(round(fmean(percents["start"].values()) - 1, 1)) if kind in {"fleet", "device"} else None
        note = ", ".join(f"{name} {percent:.1f}" for name, percent in by_set.items())
        figures.append(measured(kind, fmean(by_set.values()), "%", bound, note, digits=1))
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _classifiers(backbone: FeatureModel, train: Features, seed: int) -> dict[str, LinearClassifier]:
    rng = np.random.default_rng(seed)
    by_class = [rng.permutation(np.flatnonzero(train.labels_N == label)) for label in np.unique(train.labels_N)]
    new = train.take(np.concatenate([each[:NEW_PICTURES] for each in by_class]))
    old_sums = sums_of(train.take(np.concatenate([each[NEW_PICTURES:][:START_PICTURES] for each in by_class])))
    new_sums = sums_of(new)
    roots = roots_of(backbone.network)
    noise_NI = run_backbone(backbone, noise_pictures(backbone.network.input_shape))
    facts = {key: backbone.facts[key] for key in ("architecture", "features")}
    facts |= confidence.decode(confidence.encode(old_sums, roots, None, noise_NI, backbone.network.spec))
    sums = {"start": old_sums, "new_alone": new_sums, "all_pictures": old_sums + new_sums}
    solved = {kind: ridge.solve(each, float(backbone.scale.step), roots) for kind, each in sums.items()}
    rows = dict(zip(old_sums.labels, solved["start"].layer_KJ, strict=True))
    start = StartClassifier(rows, {label: old_sums.of_label(label) for label in rows}, facts)
    solved["fleet"] = start.averaged_with(solved["new_alone"], new_sums)
    model = copy(backbone)
    model.facts = start.facts_with(new_sums)
    classifiers = {}
    for kind, each in solved.items():
        rule = facts if kind == "start" else model.facts
        classifiers[kind] = LinearClassifier.from_weights(
            each.labels_K, for_stored_features(each.layer_KJ, facts), rule
        )
    personalizer = Personalizer(model, solved["fleet"].held_out, SiteLearner(model, new))
    personalizer.choose()
    own = personalizer.classifier()
    return classifiers | {"device": classifiers["fleet"].with_outputs(own.labels_K, own.layer_KJ, own.facts)}
