"""Runs in the emulated Python. Its arguments are a model, an array of pictures, and the file for their features."""

import sys
from pathlib import Path

import numpy as np

from bitfleet.edge.inference.classifier.feature_model import FeatureModel

if __name__ == "__main__":
    model, pictures, features = map(Path, sys.argv[1:])
    np.save(features, FeatureModel(model).extractor.stored(np.load(pictures)))
