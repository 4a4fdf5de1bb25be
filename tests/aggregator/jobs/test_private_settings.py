"""Settings that conflict with `private` are rejected at start-up, with the reason."""

import pytest

from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.jobs.job import Job

NETWORK = "cnn4:width=0.25,input=1x28x28,classes=2"
JOB = {
    "architecture": f"{NETWORK},norm=group",
    "recipe": "stosign",
    "classes": ("cat", "dog"),
    "private": {"epsilon": 8, "rounds": 25, "least": 80},
}


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"recipe": "ef+sign"}, "job recipe = 'ef+sign': expected stosign: only its bits hide an update"),
        ({"architecture": NETWORK}, "expected norm=group: means and variances of pictures cannot be voted on"),
        ({"classes": ()}, "expected the names of all classes: otherwise devices' folders would name them"),
        ({"merge": "median", "min_devices": 9}, "expected mean: other rules compare single updates, which are noise"),
        ({"merge": "clip:1"}, "expected mean"),
        ({"vote": True}, "job vote = True: expected false"),
        ({"recipes": ("sign",)}, "expected none: all devices must use the same recipe"),
        ({"rates": "feddq:0.01"}, "expected fixed: rates follow from the ranges of updates"),
        ({"max_staleness": 2}, "expected 0: a late vote"),
        ({"calibrate_every": 4}, "expected 0: a calibration measures devices' pictures"),
        ({"calibrate_last": True}, "expected false: a calibration measures devices' pictures"),
        ({"gate": "devices", "gate_points": 1.0}, "devices would reveal their accuracy"),
        ({"learning_rate_schedule": "settle"}, "without an end it follows devices' losses"),
        ({"per_round": 10}, "job per_round = 10: expected 0, or at least 80"),
        ({"private": {"epsilon": -1, "rounds": 25, "least": 80}}, "epsilon = -1: expected above 0, at most 100"),
        ({"private": {"epsilon": 1, "least": 80}}, "expected rounds in it too"),
        ({"private": {"epsilon": 1, "rounds": 2, "least": 80, "clop": 1}}, "'clop' is not one of clip, delta"),
        ({"private": 8}, "job private = 8: expected a table"),
    ],
    ids=lambda value: "" if isinstance(value, str) else "+".join(value),
)
def test_settings_that_would_leak_are_rejected(changes, sentence):
    with pytest.raises(ValueError, match="job") as caught:
        Job(**JOB | changes)
    assert sentence in str(caught.value)


def test_settings_that_use_only_public_results_are_accepted():
    Job(
        **JOB, downlink="delta:eden:2", optimizer="fedavgm:0.9", epoch_choices=(1, 2), gate_points=1.0, quarantine="3/5"
    )
    Job(**JOB | {"architecture": NETWORK, "private": JOB["private"] | {"layers": "classifier"}})


def test_all_other_jobs_must_be_private_too(tmp_path):
    """A device that changes its group would train for both."""
    path = tmp_path / "fleet.toml"
    path.write_text(
        f"""[job]
        architecture = "{JOB["architecture"]}"
        recipe = "stosign"
        classes = ["cat", "dog"]
        private = {{ epsilon = 8, rounds = 25, least = 80 }}
        [jobs.night]
        architecture = "{NETWORK}"
        groups = ["cellar"]
        """
    )
    with pytest.raises(ConfigError, match=r"jobs\.night\.private: expected a table for all jobs or for none"):
        load(path, environment={}, overrides={"state_dir": tmp_path / "state"})
