"""A program that runs under a release's code, and copies the state of its scripted fleets in each state of a round.

Usage: `stopped_rounds.py OUTPUT FLEET...`. The copies are `OUTPUT/FLEET/KIND-STATE`, each of the first round of its
kind, and `OUTPUT/FLEET/running` is the fleet that was never stopped. Imports are those of the release, not today's.
"""

import shutil
import sys
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

scripted = import_module("fleet" if find_spec("fleet") else "support.fleets.fleet")


class Copies:
    """Takes the place of a fleet's list of transitions, and copies what a kill after each would leave on disk."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.folder = fleet.folder.parent
        self.rounds = {}
        fleet.transitions = self

    def append(self, transition):
        self.take(*transition)

    def take(self, number, state):
        (self.fleet.folder / "time").write_text(str(self.fleet.clock.wall()))
        shutil.rmtree(self.folder / f"{number}-{state}", ignore_errors=True)
        shutil.copytree(self.fleet.folder, self.folder / f"{number}-{state}")

    def after_first_update(self, kind, offer):
        """Copy a round in which one device has delivered."""
        self.rounds[kind] = offer.round
        self.take(offer.round, "collecting")

    def name_by_kind(self):
        for kind, number in self.rounds.items():
            for copy in list(self.folder.glob(f"{number}-*")):
                copy.rename(self.folder / copy.name.replace(str(number), kind, 1))


def open_fleet(folder, job):
    (folder / "running").mkdir(parents=True)
    return scripted.Fleet(folder / "running", job)


def play_round(fleet, kind, devices, update_of, **manifest):
    """Also save the network's name and the updates, since other code would invent other ones."""
    copies = Copies(fleet)
    (copies.folder / "architecture").write_text(fleet.job.architecture)
    fleet.run()
    for device in devices:
        offer = device.offer()
        update = update_of(device, offer)
        (copies.folder / f"{device.name}.update").write_bytes(update)
        device.upload(offer, update, chunk_bytes=65_536, **manifest)
        if not copies.rounds:
            copies.after_first_update(kind, offer)
            for seconds in (fleet.job.deadline_s, fleet.job.extension_s):  # the round is extended, and then starves
                fleet.clock.pass_(seconds)
                fleet.run()
    fleet.run()
    copies.name_by_kind()


def train_from_scratch(folder):
    fleet = open_fleet(folder, replace(scripted.JOB, quorum=1.0))
    devices = fleet.connected("a", samples=100) + fleet.connected("b", samples=300)
    play_round(fleet, "train", devices, lambda device, offer: device.train(offer))


def vote_privately(folder):
    vote = import_module("edge.daemon.voting").vote
    budget = import_module("aggregator.settings.private").Private(epsilon=20.0, rounds=1, least=4)
    norm = import_module("protocol.model.architecture").Norm.GROUP
    network = scripted.networks.cnn4(width=0.125, input_shape=(1, 8, 8), classes=3, norm=norm)
    settings = {"architecture": network.spec, "recipe": "stosign", "classes": ("cat", "dog", "owl"), "rounds": 0}
    fleet = open_fleet(folder, replace(scripted.JOB, quorum=1.0, private=budget, **settings))

    def votes_of(_device, offer):
        precisions = scripted.parse_several(offer.precision)
        return vote(offer, scripted.delta_tensors(*precisions, seed=offer.seed, network=network))

    play_round(fleet, "vote", fleet.connected(*"abcd"), votes_of, samples=1, loss=0.0, accuracy=0.0)


def fine_tune(folder):
    ladders = import_module("support.fleets.ladder_fleet")
    import_module("export.calibration.synthetic").ENOUGH = 2

    class WaitingLadder(ladders.Ladder):
        def answer(self, device):
            super().answer(device)
            _, offer = self.offers[-1]
            kind = "score" if offer.held_out else "tune" if offer.epochs else "solve"
            if kind not in copies.rounds:
                copies.after_first_update(kind, offer)

    job = replace(ladders.LADDER, precisions=ladders.LADDER.precisions[:1])
    ladder = WaitingLadder(ladders.ready(open_fleet(folder, job)), {"W8A8": (80, 90)})
    copies = Copies(ladder.fleet)
    for name in "ab":
        ladder.join(name)
    ladder.rest()
    copies.name_by_kind()


def solve_with_masks(folder):
    solved = import_module("support.fleets.solved_fleet")
    masks = import_module("support.fleets.mask_helpers")
    import_module("export.calibration.synthetic").ENOUGH = 2
    fleet = solved.ready(open_fleet(folder, replace(solved.SOLVED, helpers=("hall", "library"), min_devices=3)))
    copies = Copies(fleet)
    helpers = masks.with_helpers(fleet, *fleet.job.helpers)
    devices = [solved.joined(fleet, name, **{name: range(20)}) for name in ("ant", "bee", "cat")]
    fleet.clock.pass_(solved.wanted_sums.PACE_S + 1)
    fleet.run()
    offer = devices[0].offer()
    devices[0].inbox.append(offer)
    devices[0].deliver_update()
    copies.after_first_update("solve", offer)
    fleet.complete()
    masks.answer_all(helpers)
    fleet.run()
    copies.name_by_kind()


FLEETS = {"scratch": train_from_scratch, "private": vote_privately, "pretrained": fine_tune, "masked": solve_with_masks}

if __name__ == "__main__":
    output, *names = sys.argv[1:]
    for name in names:
        FLEETS[name](Path(output, name))
