"""The classes' mean features reach only earlier agents, which need them for `unknown`, and no exported file."""

from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, client_of, run_command
from support.fleets.fleet import Opener
from support.fleets.solved_fleet import SOLVED, joined, ready, round_of

from bitfleet.aggregator.models import export_set
from bitfleet.aggregator.storage.tables import Export
from bitfleet.common.progress import ignore
from bitfleet.protocol.classifier import confidence, regions, sums_patch
from bitfleet.protocol.classifier.confidence import CENTRES, CLASS_LIMITS, LIMIT, Centres
from bitfleet.protocol.classifier.metadata import facts_in


@pytest.mark.scenario
@pytest.mark.parametrize("has_early_agent", [True, False])
def test_no_exported_file_has_centres(open_fleet: Opener, tmp_path: Path, has_early_agent: bool) -> None:
    fleet = ready(open_fleet(replace(SOLVED, training_share=0.0)))
    device = joined(fleet, "a", ant=range(20), bee=range(20))
    if not has_early_agent:
        device.say_birth(codecs=(*device.birth["codecs"], sums_patch.CAPABILITY))
    round_of(fleet)
    digest = fleet.rows(Export)[-1].digest
    offered = facts_in(fleet.shared.blobs.get(digest))
    assert (CENTRES in offered) == has_early_agent

    with client_of(api_context_of(fleet)) as http:
        run_command(http, "model", "list", "--download", str(tmp_path))
        from_page = http.get(f"/api/v1/blobs/{digest}/onnx", headers=ADMIN).content
        with_card = http.get("/api/v1/export/W8A8/model", headers=ADMIN).content
    everyone = export_set.Selection(everyone=True)
    exported = (
        export_set.collect_files(fleet.context.store, fleet.shared.blobs, everyone, progress=ignore).files["W8A8"].model
    )
    assert exported == from_page == (tmp_path / "model-1-W8A8.onnx").read_bytes()
    assert (sha256(exported).hexdigest() == digest) != has_early_agent
    for facts in map(facts_in, (exported, with_card)):
        assert facts.keys().isdisjoint({CENTRES, LIMIT, CLASS_LIMITS})
        assert facts[regions.REGIONS_KEY] == offered[regions.REGIONS_KEY]


def test_centres_stay_where_they_are_the_only_test_for_unknown() -> None:
    facts = Centres(np.ones((2, 8), np.uint8), 99).facts()
    assert confidence.without_centres(facts) == facts
