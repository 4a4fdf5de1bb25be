"""The trials of `scripts/bench/learning --by-site`, and its models."""

from pathlib import Path

import numpy as np
import pytest
from bench import sets
from bench.learning_runs import Run
from bench.learning_site_models import SiteModels
from bench.learning_site_trials import TRIALS, Setting, Site, SiteSet
from support.inputs.foreign_networks import write_network
from support.inputs.photographs import photographs

from bitfleet.datasets import DataError
from bitfleet.simulation.local.photo_fleet import link

SITE = Site("door", np.arange(60), np.arange(60, 90))
FEATURES_AI = np.random.default_rng(0).normal(size=(90, 8)).astype(np.float32)
SETTING = Setting(SITE, np.arange(90) % 3, lambda: FEATURES_AI, seeds=2)


@pytest.mark.parametrize("name", TRIALS)
def test_no_trial_learns_from_its_test_pictures(name: str) -> None:
    trials = list(TRIALS[name](SETTING))
    assert trials
    for trial in trials:
        learned = [*trial.labelled_L, *trial.unlabelled_U]
        assert len(set(learned)) == len(learned)
        assert set(learned) <= set(SITE.train_N)
        assert set(trial.tested_M) <= set(SITE.test_M)
        if (count := name.removeprefix("picked-")).isdecimal():
            assert (len(trial.labelled_L), len(learned)) == (int(count), 60)


def test_a_site_is_tested_on_the_class_that_it_lacks() -> None:
    for trial in TRIALS["lacking"](SETTING):
        (tested,) = set(SETTING.labels_A[trial.tested_M])
        assert set(SETTING.labels_A[trial.labelled_L]) == {0, 1, 2} - {tested}


@pytest.mark.parametrize("name", sets.SITE_SOURCES)
def test_no_listed_picture_is_used_twice(name: str) -> None:
    pictures = sets.forms_of(name)[name]
    assert len({each.path for each in pictures}) == len(pictures)
    assert {each.part.partition("/")[2] for each in pictures} == {"train", "test"}


def test_a_set_without_sites_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="SITE/train/CLASS"):
        SiteSet.read(tmp_path)


@pytest.mark.scenario
def test_a_site_knows_the_classes_of_the_others_only_in_the_fleet(tmp_path: Path) -> None:
    for site, kinds, start in (("door", ("flower", "pagoda"), 0), ("yard", ("pagoda", "person"), 10)):
        link(tmp_path / "set" / site / "train", {kind: photographs(kind)[start : start + 10] for kind in kinds})
        link(tmp_path / "set" / site / "test", {"person": photographs("person")[20:]})
    pictures = SiteSet.read(tmp_path / "set")
    run = Run(pictures.folder, ("W8A8",), start=write_network(tmp_path / "small"), trains=False)
    models = SiteModels(run, pictures, tmp_path / "kept")
    door = pictures.sites[0]
    (trial,) = TRIALS["all"](Setting(door, pictures.labels_A, models.pretrained_features, seeds=1))
    assert [each.best_class for each in models.scores(door, trial, [door])] == [0, 0]
    assert all(each.accuracy > 50 for each in models.scores(door, trial, pictures.sites))
