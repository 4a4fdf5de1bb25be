"""The birth message, which a device sends on every connect."""

import os
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, replace
from itertools import starmap
from typing import Any

from bitfleet.common.installation import installed_version
from bitfleet.common.memory import usable_memory_bytes
from bitfleet.datasets.stored_folds import ASSUMED_FOLDS_FILE
from bitfleet.edge.agent.assembly import AgentParts
from bitfleet.edge.agent.classes import announced
from bitfleet.edge.agent.context import Device
from bitfleet.edge.agent.file_tester import current_result
from bitfleet.edge.agent.mask_sums import OpenedRounds
from bitfleet.edge.agent.memory_plan import agent_memory_bytes
from bitfleet.edge.camera import status
from bitfleet.edge.measure.meters.base import Accuracy
from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.binaries import cost_of_missing_kernels, onnxruntime_version
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.budget import above_idle_j, read_offered
from bitfleet.edge.training.process import TRAINABLE, can_train, has_engine
from bitfleet.protocol.classifier import feature_sums, flips, model_labelled, site, sums_patch
from bitfleet.protocol.codec.recipe import STAGES
from bitfleet.protocol.costs.picture_price import BOOKED
from bitfleet.protocol.costs.training_memory import ENGINE, TORCH_MEMORY_BYTES
from bitfleet.protocol.model import architecture, method, rungs, weight_patch
from bitfleet.protocol.model.method import STORED, TUNE
from bitfleet.protocol.operators import kernels
from bitfleet.protocol.plugins import codec_stages
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.sealing import introduce
from bitfleet.protocol.wire.installations import Installed
from bitfleet.protocol.wire.messages import MAX_ANSWERS, MAX_FAULTS, REASON, Birth, Fault
from bitfleet.protocol.wire.schema import MAX_MAP_BYTES, pack, unpack
from bitfleet.protocol.wire.tasks import (
    BACKGROUND,
    ENDS_EARLY,
    KEEPS_BUDGET,
    PINS,
    REMEMBERS_FOLDS,
    SHARED,
    VALIDATION_ACCURACY,
)
from bitfleet.protocol.wire.testing import Answers, CommonTest, FileTest

_MIN_PACKET_BYTES = 1024
"""The smallest packet size that a birth can state. A broker with a lower limit is unusable anyway."""
_MAX_PACKET_BYTES = 1 << 28
_ENVELOPE_BYTES = 530
"""An upper bound on what the envelope and `rated` add to a birth."""
_ANSWER_BYTES = 15
"""The maximum size of one entry in `answers`."""


def describe(parts: AgentParts, session: int, packet_bytes: int, reported: int) -> Birth:
    """Build the birth message. `packet_bytes` is the largest packet that the broker accepts.

    Installations up to the number `reported` are left out, except for the newest.
    """
    config = parts.device.config
    record = parts.device.journal.record
    runtime = parts.models.runtime
    meter = parts.work.meter.description
    classes, class_source = announced(config, record)
    faults = {**parts.health.faults, "kernels": cost_of_missing_kernels()}
    choice = parts.backends.choice
    price = parts.pricing.announce()
    assumes_folds = (parts.work.folder / ASSUMED_FOLDS_FILE).exists()
    birth = Birth(
        session=session,
        trains=record.samples > 0 and can_train(),
        meters=() if meter.accuracy is Accuracy.MODEL else (meter.name,),
        samples=record.samples,
        budget_j_per_day=above_idle_j(config.own_budget, config.idle_w),
        budget=str(config.own_budget),
        offered_budget=read_offered(config.state_dir),
        inferences_per_day=parts.pictures.inferences_per_day,
        model_digest=runtime.digest,
        is_pinned=runtime.is_pinned,
        costs=price.costs,
        packet_bytes=min(max(packet_bytes, _MIN_PACKET_BYTES), _MAX_PACKET_BYTES),
        max_latency_ms=config.max_latency_ms,
        trains_classifier=record.samples > 0,
        training_budget_j_per_day=config.training_budget_j_per_day,
        classes=classes,
        class_source=class_source,
        sends_log=True,
        source=bytes.fromhex(record.source),
        levels=record.levels or "",
        test_source=record.test_source,
        faults=tuple(Fault(part, reason[: REASON.limit]) for part, reason in faults.items() if reason)[:MAX_FAULTS],
        camera=parts.pictures.camera_page,
        most_per_day=status.read_pace(config.state_dir),
        sync_s=parts.health.power.sync_s,
        budget_share=parts.health.power.battery.share,
        offered_training_budget=record.training_budget,
        lacks_energy=parts.health.budgeting.energy.is_lacking,
        frame_mj=price.rest_mj,
        metered_mb_per_month=config.metered_mb_per_month,
        idle_w=config.idle_w,
        **abilities(),
        **_helper(parts.device, parts.opened_rounds),
        **asdict(parts.updater.agent_info),
    )
    birth = replace(
        birth,
        memory_bytes=agent_memory_bytes(config),
        codecs=(
            *(codec for codec in birth.codecs if codec not in _turned_off(config)),
            KEEPS_BUDGET,
            ENDS_EARLY,
            PINS,
            weight_patch.CAPABILITY,
            sums_patch.CAPABILITY,
            *_own_classifier(parts),
            *([BOOKED] if price.is_booked else []),
            *([] if assumes_folds else [REMEMBERS_FOLDS]),
        ),
    )
    birth = _with_installations(birth, runtime.installations.since(reported), packet_bytes)
    whole = replace(birth, frame_costs=price.frame_costs)
    birth = _first_that_fits([whole], birth, packet_bytes)
    if record.backends and parts.backends.has_options:
        whole = replace(birth, backends=record.backends, backend=str(choice))
        birth = _first_that_fits([whole], birth, packet_bytes)
    if config.helpers:  # with secure aggregation, class sizes must never be sent unmasked
        return birth
    birth = _with_file_test(birth, current_result(record, runtime), packet_bytes)
    judgement = record.judgement
    if judgement is None or judgement.answers is None or judgement.model != runtime.digest.hex():
        return birth
    whole = replace(birth, stages=record.stages, held_back=record.held_back)
    birth = _first_that_fits([whole], birth, packet_bytes)
    if not judgement.answers:
        return birth
    if (record.scored_source, record.scored_tests) == (record.source, record.test_source):
        whole = replace(birth, score=bytes.fromhex(record.score), validation_accuracy=record.validation_accuracy)
        if record.common_test:
            whole = replace(whole, common_test=(unpack(CommonTest, bytes.fromhex(record.common_test)),))
        birth = _first_that_fits([whole], birth, packet_bytes)
    answers = fitting(tuple(starmap(Answers, judgement.answers)), _room_bytes(birth, packet_bytes))
    return replace(
        birth,
        rated=bytes.fromhex(judgement.held_out),
        answers=answers,
        held_back=record.held_back,
        groups=record.groups,
    )


def _first_that_fits(longer: Iterable[Birth], otherwise: Birth, packet_bytes: int) -> Birth:
    return next((each for each in longer if _room_bytes(each, packet_bytes) >= 0), otherwise)


def _with_file_test(birth: Birth, result: FileTest | None, packet_bytes: int) -> Birth:
    """The confusion matrix is sent whole or not at all."""
    if result is None:
        return birth
    longest_first = (replace(birth, file_test=(each,)) for each in (result, replace(result, answers=())))
    return _first_that_fits(longest_first, birth, packet_bytes)


def _with_installations(birth: Birth, installations: tuple[Installed, ...], packet_bytes: int) -> Birth:
    """Add as many of the newest as fit."""
    longest_first = (replace(birth, installations=installations[first:]) for first in range(len(installations)))
    return _first_that_fits(longest_first, birth, packet_bytes)


def _turned_off(config: Config) -> tuple[str, ...]:
    """Few devices get a teacher, so a camera that keeps its unlabelled pictures to itself must not take a place."""
    is_private = config.camera is not None and not config.camera.share_unlabelled
    return (model_labelled.CAPABILITY,) if is_private else ()


def _own_classifier(parts: AgentParts) -> tuple[str, ...]:
    """Say whether the device has a classifier of its own, and whether the aggregator can compute it."""
    if not parts.device.config.personal:
        return ()
    runtime = parts.models.runtime
    own = runtime.serving.session.personal if runtime.current else None
    states = {site.HAS_GUESSES: own.has_guesses, site.KEEPS_COMMON: own.keeps_common} if own else {}
    return (site.CAPABILITY, *(state for state, applies in states.items() if applies))


def _room_bytes(birth: Birth, packet_bytes: int) -> int:
    return min(packet_bytes, MAX_MAP_BYTES) - _ENVELOPE_BYTES - len(pack(birth))


def abilities() -> dict[str, Any]:
    """Return the birth fields that depend only on this machine and its software."""
    training: tuple[str, ...] = ()
    if has_engine():
        training = ENGINE, TUNE, BACKGROUND, SHARED, method.CENTRES_CAPABILITY
    elif can_train() and usable_memory_bytes() >= TORCH_MEMORY_BYTES:
        training = TUNE, BACKGROUND, SHARED, method.CENTRES_CAPABILITY
    tasks = votes.CAPABILITY, feature_sums.CAPABILITY, masked_payloads.MASKED_SUMS, rungs.CAPABILITY, STORED
    known = *STAGES, *codec_stages(), *rungs.LISTED_FAMILIES, architecture.LEVELS_CAPABILITY
    return {
        "version": installed_version(),
        "processor": processor()[:128],
        "cores": os.cpu_count() or 1,
        "memory_bytes": usable_memory_bytes(),
        "codecs": (*known, *tasks, model_labelled.CAPABILITY, flips.CAPABILITY, VALIDATION_ACCURACY, *training),
        "precisions": TRAINABLE,
        "kernels": kernels(onnxruntime_version()),
    }


def fitting(answers: tuple[Answers, ...], room_bytes: int) -> tuple[Answers, ...]:
    """Return the answers for as many classes as fit in `room_bytes`, largest classes first."""
    by_class = defaultdict[int, list[Answers]](list)
    for each in answers:
        by_class[each.label].append(each)
    kept = list[Answers]()
    most = min(MAX_ANSWERS, room_bytes // _ANSWER_BYTES)
    for records in sorted(by_class.values(), key=lambda records: -sum(each.pictures for each in records)):
        if len(kept) + len(records) > most:
            break
        kept += records
    return tuple(kept)


def _helper(device: Device, opened_rounds: OpenedRounds | None) -> dict[str, Any]:
    """Return the birth fields of a secure aggregation helper."""
    if opened_rounds is None:
        return {}
    helper = introduce(device.key, device.topics.fleet, device.name, opened_rounds.key.public)
    least = device.config.helper_least
    return {"helper_key": helper.seeds_key, "helper_signature": helper.signature, "helper_least": least}
