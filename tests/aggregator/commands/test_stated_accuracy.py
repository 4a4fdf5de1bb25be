"""Commands state no accuracy that was not measured."""

from itertools import product
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support.fleets.api_contexts import api_context_of, client_of, run_command
from support.fleets.fleet import Opener
from support.fleets.ladder_fleet import Ladder

import bitfleet

pytestmark = pytest.mark.scenario


def test_status_has_no_figure_for_a_device_without_labels(open_fleet: Opener) -> None:
    ladder = Ladder.of(open_fleet, {"W8A8": (90,)})
    ladder.join("unlabelled", {})
    ladder.rest()
    with client_of(api_context_of(ladder.fleet)) as http:
        status = " ".join(run_command(http, "status").split())
    heading, _, rows = status.partition(" a online ")
    labelled, _, unlabelled = rows.partition(" unlabelled online ")
    assert "fleet's accuracy" in heading
    assert "90%" in labelled
    assert "not known here" in unlabelled
    assert "90%" not in unlabelled


@pytest.mark.parametrize(
    ("folders", "is_doubted"),
    [(["pictures"], True), (["Test"], False), (["set/test"], False), (["set/train", "set/test"], False)],
)
def test_a_fleets_file_gives_a_range_only_for_marked_test_pictures(
    open_fleet: Opener, tmp_path: Path, folders: list[str], is_doubted: bool
) -> None:
    ladder = Ladder.of(open_fleet, {}, training_share=0.0)
    ladder.rest()
    for number, (folder, name) in enumerate(product(folders, ("ant", "bee"))):
        (tmp_path / folder / name).mkdir(parents=True)
        Image.fromarray(np.full((8, 8), 50 * number, np.uint8)).save(tmp_path / folder / name / "1.png")
    model = bitfleet.Model(ladder.fleet.shared.blobs.get(ladder.models["a"][-1].digest.hex()))
    found = model.evaluate(tmp_path / Path(folders[0]).parts[0])
    assert found.may_be_learned == is_doubted
    assert ("range" not in str(found)) == ("too high if the fleet has learned" in str(found)) == is_doubted
    assert any("cannot tell which pictures it has learned from" in note for note in found.notes) == is_doubted
