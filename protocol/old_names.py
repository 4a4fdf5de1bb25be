"""Keep the names of earlier releases working: `import aggregator.store` gives `aggregator.storage.store`.

Importing any of the four packages enables this.
"""

import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Final

_INTO_FOLDER: Final = {
    "aggregator.addresses": "beacon ports",
    "aggregator.allocation": "solver",
    "aggregator.api": "added_jobs agent_routes app client paging problems routes summaries users",
    "aggregator.commands": "console",
    "aggregator.members": "certificates joining placing rollout stages",
    "aggregator.merge": "optimizers robust",
    "aggregator.models": "exports handout versions",
    "aggregator.monitoring": "home_assistant logs metrics",
    "aggregator.mqtt": "broker",
    "aggregator.rounds": "gate steps",
    "aggregator.security": "authority keyring roles secret_files",
    "aggregator.settings": "downlink job mains presets",
    "aggregator.storage": "audit backup blobs databases feed migrations outbox state_dir store uploads",
    "aggregator.tasks": "quarantine",
    "aggregator.upkeep": "pruning repair retention",
    "aggregator.uplink": "handlers ingest",
    "edge.commands": "codecs doctor options",
    "edge.connection": "certificates downloads link mqtt trust",
    "edge.daemon": "assembly birth gates service telemetry",
    "edge.inference": "runtime session",
    "edge.joining": "join membership renewal",
    "edge.machine": "binaries board memory waiting",
    "edge.storage": "arrays files lifecycle outbox",
    "edge.training.reference": "blas calibration methods model network optimizer quantizers trainer",
    "export.commands": "console",
    "protocol.classifier": "accuracy class_names feature_sums held_out",
    "protocol.cli": "entry heap os_errors progress terminal text text_files urls",
    "protocol.costs": "boards channel energy speed training_memory",
    "protocol.model": "architecture grids initial method nested network_table pooling precision rungs weights",
    "protocol.wire": (
        "chunks enrolment envelope identity locating messages reader release replay rights schema signing slot tasks "
        "token_kinds topics"
    ),
}
"""Folders, and the modules that moved into each from the folder above."""

_FORMERLY: Final = {
    "aggregator.allocation": "allocate",
    "aggregator.allocation.options": "allocate.history allocation.hysteresis allocation.inference",
    "aggregator.allocation.program": "allocate.plain allocation.choices",
    "aggregator.allocation.ways": "allocate.trial",
    "aggregator.api.auth": "door",
    "aggregator.api.blob_routes": "sending",
    "aggregator.api.context": "desk",
    "aggregator.api.device_routes": "api.device_log",
    "aggregator.api.export_plan": "ladder.export_plan",
    "aggregator.api.fleet_schemas": "views",
    "aggregator.api.history": "api.history_routes",
    "aggregator.api.leaf_routes": "api.leaf_requests",
    "aggregator.api.member_routes": "identity_routes",
    "aggregator.api.members": "api.member_queries api.member_schemas",
    "aggregator.api.models": "api.model_routes api.model_schemas",
    "aggregator.api.paging": "pager",
    "aggregator.api.queries": "readers",
    "aggregator.api.rounds": "api.round_routes api.round_schemas",
    "aggregator.api.users": "api.throttle throttle",
    "aggregator.api.words": "tables",
    "aggregator.budgets.energy_ledger": "ledger rounds.energy_ledger",
    "aggregator.budgets.training_budget": "rounds.training_budget",
    "aggregator.classes.growing": "growing_classes",
    "aggregator.classes.lists": "class_lists",
    "aggregator.commands.agents": "agent_commands",
    "aggregator.commands.backup": "backup_command",
    "aggregator.commands.broker": "broker_command",
    "aggregator.commands.console": "options",
    "aggregator.commands.energy": "commands.budgets",
    "aggregator.commands.export": "handout_command",
    "aggregator.commands.models": "commands.classes",
    "aggregator.commands.plan": "commands.mixed",
    "aggregator.commands.serve": "serving",
    "aggregator.commands.users": "commands.joining identity_commands joining_commands",
    "aggregator.context": "deadlines mqtt.log_requests room",
    "aggregator.dashboard": "page",
    "aggregator.dashboard.dialogs": "dashboard.uploads page.asking",
    "aggregator.dashboard.install": "dashboard.login",
    "aggregator.dashboard.models": "page.learning",
    "aggregator.dashboard.questions": "page.actions",
    "aggregator.devices": "members.telemetry_interval",
    "aggregator.devices.liveness": "members.liveness",
    "aggregator.errors": "faults",
    "aggregator.ladder": "models.ladder",
    "aggregator.ladder.assignment": "assignment budgets.assignment rounds.assignment",
    "aggregator.ladder.sums.budgeted": "rounds.kinds.budgeted",
    "aggregator.ladder.candidates": "rounds.kinds.trials",
    "aggregator.ladder.forgetting": "rounds.forgetting",
    "aggregator.ladder.leaf_ladder": "rounds.leaf_ladder",
    "aggregator.ladder.shared_layers": "rounds.kinds.shared_layers",
    "aggregator.ladder.state": "rounds.ladder_state",
    "aggregator.ladder.sums.collected_sums": "rounds.collected_sums rounds.kinds.collected_sums",
    "aggregator.ladder.sums.teaching": "rounds.kinds.teaching",
    "aggregator.ladder.sums.total_sums": "rounds.kinds.total_sums",
    "aggregator.ladder.sums.wanted_sums": "rounds.kinds.wanted_sums",
    "aggregator.ladder.training.paused_training": "rounds.kinds.paused_training",
    "aggregator.ladder.training.rungs": "rounds.kinds.rungs",
    "aggregator.ladder.training.schedule": "rounds.kinds.schedule",
    "aggregator.ladder.training.training_start": "models.training_start",
    "aggregator.ladder.training.training_team": "rounds.kinds.training_team",
    "aggregator.ladder.version_state": "rounds.kinds.version_state",
    "aggregator.ladder.work": "rounds.ladder_work",
    "aggregator.members.certificates": "eviction guarding members.enforcement",
    "aggregator.members.rollout": "agents members.agent_bundles",
    "aggregator.merge.global_model": "model",
    "aggregator.merge.kernel": "merge.counter",
    "aggregator.merge.outliers": "strikes",
    "aggregator.merge.partial_sum": "merge.moment_sum",
    "aggregator.merge.plain_kernel": "merge.twin",
    "aggregator.merge.robust.rules": "merge.robust.spelling",
    "aggregator.merge.robust.settling": "merge.robust.spool",
    "aggregator.merge.weight_sums": "merge.run_sum merge.tensor_sum",
    "aggregator.models.base_models": "bases",
    "aggregator.mqtt.broker": "access mqtt.probe mqtt_probe",
    "aggregator.mqtt.configurations": "broker_files",
    "aggregator.mqtt.connection": "link",
    "aggregator.mqtt.embedded": "embedded_broker",
    "aggregator.mqtt.exit_with_parent": "tether",
    "aggregator.mqtt.supervisor": "child",
    "aggregator.policy.candidates": "policy.trials",
    "aggregator.privacy.accountant": "privacy.words",
    "aggregator.rates.base": "rates.prices",
    "aggregator.rates.budget": "rates.best rates.fedaq rates.fedaq_layers rates.water_filling",
    "aggregator.rates.uplink": "rates.adaquantfl rates.dadaquant rates.feddq rates.fixed",
    "aggregator.rounds.adaptive_rates": "pacing",
    "aggregator.rounds.closing": "merging",
    "aggregator.rounds.collecting": "broadcast staleness",
    "aggregator.rounds.kinds.masked_solve": "rounds.masked_solving",
    "aggregator.rounds.kinds.solve": "rounds.solving",
    "aggregator.rounds.kinds.tune": "rounds.tuning",
    "aggregator.rounds.kinds.weights": "rounds.merging",
    "aggregator.rounds.paths.leaves": "rounds.leaf_sums",
    "aggregator.rounds.paths.masked": "rounds.masking rounds.unmasking",
    "aggregator.settings.initial_model": "start",
    "aggregator.storage.backup": "copying",
    "aggregator.storage.disk_space": "space",
    "aggregator.storage.feed": "changes storage.changes",
    "aggregator.storage.state_dir": "storage.running",
    "aggregator.storage.tables": "schema",
    "aggregator.tasks": "rounds.failures",
    "aggregator.tasks.classifier_only": "heads rounds.classifier_only",
    "aggregator.tasks.planning": "coding planning rounds.planning",
    "aggregator.tasks.quarantine": "rounds.quarantine",
    "aggregator.tasks.selection": "rounds.selection selection",
    "aggregator.upkeep.retention": "rounds.retention",
    "aggregator.uplink.handlers": "uplink.mask_sums",
    "aggregator.uplink.ingest": "refusals",
    "edge.classifier.trainer": "classifier.descent classifier.features classifier.worker",
    "edge.commands.app": "first_boot.command meter_commands",
    "edge.commands.doctor": "finding first_boot.checks updating.check",
    "edge.commands.infer": "infer_commands",
    "edge.commands.measure": "measure_commands",
    "edge.connection.connection_errors": "diagnosis",
    "edge.connection.downloads": "bases broadcasts",
    "edge.connection.link": "sealing",
    "edge.daemon.agent_update": "updating.upgrade",
    "edge.daemon.context": "stage",
    "edge.daemon.energy_ledger": "spending",
    "edge.daemon.gates": "crash_loop updating.rescue",
    "edge.daemon.local_update": "work",
    "edge.daemon.loop": "agent",
    "edge.daemon.model_update": "adoption installer",
    "edge.daemon.telemetry": "daemon.recent_log",
    "edge.daemon.training_tasks": "duty",
    "edge.daemon.uploader": "courier upload",
    "edge.data.dataset": "data.classes",
    "edge.data.fit": "data.depth",
    "edge.data.label_table": "data.picture_index",
    "edge.data.source": "data.fleet_labels data.folder",
    "edge.inference.answers": "inference.tally",
    "edge.inference.models": "model_files",
    "edge.inference.sources": "inference.frames",
    "edge.joining.provisioning": "provision",
    "edge.machine.board": "clock",
    "edge.machine.memory": "cgroup",
    "edge.machine.stopwatch": "measure.calls",
    "edge.machine.waiting": "notify",
    "edge.measure.compare": "measure.intervals",
    "edge.measure.conditions": "measure.throttling",
    "edge.measure.document": "measure.plain",
    "edge.measure.per_call": "measure.energy measure.latency",
    "edge.measure.run": "measure.yardstick",
    "edge.measure.subject": "measure.model_file measure.training_step",
    "edge.meters.base": "meters.modelled meters.span",
    "edge.meters.choose": "meters.look",
    "edge.meters.ina": "meters.options",
    "edge.meters.replay": "meters.trace",
    "edge.meters.sampled": "meters.sensor meters.tally",
    "edge.settings.camera": "camera_config",
    "edge.settings.checks": "setting_checks",
    "edge.storage.journal": "state",
    "edge.storage.outbox": "residual",
    "edge.training.grids": "training.quantizers.grid",
    "edge.training.process": "trainer_child trainer_process",
    "edge.training.reference.methods.algorithms": (
        "training.methods.affine training.methods.base training.methods.kurtosis training.methods.learned "
        "training.methods.min_max training.methods.noise training.methods.several training.quantizers.affine "
        "training.quantizers.noise"
    ),
    "edge.training.reference.network": "training.convolution",
    "edge.training.reference.quantizers.activations": "training.quantizers.signs",
    "edge.training.reference.quantizers.twin": "training.quantizers.native",
    "edge.training.reference.quantizers.weights": "training.quantizers.standard",
    "edge.training.reference.trainer": "training.augment training.moments training.worker",
    "edge.training.task": "training.files training.limits",
    "edge.updating.slots": "updating.launch",
    "edge.updating.updater": "updating.itself",
    "export.calibration.calibrate": "calibration.moments",
    "export.commands.adopt": "foreign.command",
    "export.commands.calibrate": "calibration.command",
    "export.commands.inspect": "commands.compare compare_command inspect_command",
    "export.commands.model": "commands.nested model_command nested_commands",
    "export.foreign.adopt": "foreign.spec",
    "export.foreign.checkpoint": "foreign.safetensors_file",
    "export.foreign.names": "foreign.classifier",
    "export.foreign.onnx_file": "foreign.onnx_graph",
    "export.graph": "nodes passes.fold_normalisation passes.quantize_weights",
    "export.passes.binary": "passes.binary_functions",
    "export.passes.pieces": "passes.exact_sums passes.group_norm passes.prelu passes.window",
    "export.prediction": "measured",
    "export.reference.networks": "reference.floating reference.integer reference.walk",
    "export.writer": "passes.attach_metadata passes.pack_weights",
    "protocol.codec.floats": "codec.half codec.plain",
    "protocol.codec.payload": "codec.feedback",
    "protocol.codec.range_coder": "codec.context_coder",
    "protocol.codec.sign": "codec.stochastic_sign",
    "protocol.codec.sparse": "codec.clusters",
    "protocol.costs.link_energy": "link",
    "protocol.model.base_model": "reference",
    "protocol.networks.resnet": "networks.binary",
    "protocol.networks.sequential": "networks.plain networks.separable",
}
"""Other modules, and their earlier names within the same package."""

MOVED: Final = {
    **{
        f"{new.rpartition('.')[0]}.{old}": f"{new}.{old}"
        for new, names in _INTO_FOLDER.items()
        for old in names.split()
    },
    **{f"{new.partition('.')[0]}.{old}": new for new, names in _FORMERLY.items() for old in names.split()},
    "aggregator.merge.solved_classifier": "protocol.classifier.ridge",
}
"""Old and new module names. An entry for a package covers all modules in it."""

RENAMED: Final[dict[str, dict[str, str]]] = {
    "aggregator.merge.robust": {"settle": "merge_robustly", "Settled": "MergeResult"},
    "aggregator.rounds": {"go_back": "roll_back"},
    "aggregator.allocation.options": {"believe": "filter_measurements"},
    "aggregator.allocation.ways": {"Way": "TrainingOption"},
    "aggregator.api.device_routes": {"fetch": "fetch_log"},
    "aggregator.classes": {"tell": "send_class_names"},
    "aggregator.config": {"Beside": "SecondaryJob"},
    "aggregator.context": {"WAIT_S": "LOG_WAIT_S"},
    "aggregator.coordinator": {
        "COMPANY_S": "BATCH_WINDOW_S",
        "LOOK_S": "POLL_INTERVAL_S",
        "PORTION": "SEND_BATCH",
        "FEW": "PREFETCH_ABOVE",
    },
    "aggregator.dashboard.attention": {"question": "similar_classes"},
    "aggregator.dashboard.dialogs": {"routes": "upload_routes"},
    "aggregator.devices": {"MOST_PER_S": "MAX_TELEMETRY_PER_S"},
    "aggregator.leaves.client": {"LOOK_S": "POLL_INTERVAL_S"},
    "aggregator.leaves.exchange": {"ON_THEIR_WAY_S": "GRACE_PERIOD_S"},
    "aggregator.leaves.registry": {"LOOK_S": "POLL_INTERVAL_S", "SumRefused": "SumRejected"},
    "aggregator.merge.outliers": {"standing_out": "find_outliers"},
    "aggregator.merge.partial_sum": {"parted": "split_tensors"},
    "aggregator.merge.robust.settling": {"settle": "merge_robustly", "Settled": "MergeResult"},
    "aggregator.rates.base": {"Seen": "PolicyInput"},
    "aggregator.rounds.closing": {"go_back": "roll_back"},
    "aggregator.tasks.quarantine": {"let_in": "release", "let_in_rested": "release_expired"},
    "aggregator.security.authority": {"DAWN": "EPOCH"},
    "aggregator.security.roles": {"NOBODY": "ANONYMOUS"},
    "aggregator.security.secret_files": {"kept": "read_or_create"},
    "aggregator.storage.backup": {"put_back": "restore"},
    "aggregator.storage.feed": {"watch": "watch_changes"},
    "aggregator.storage.tables": {"Fact": "KeyValue"},
    "aggregator.uplink.handlers": {
        "of": "mask_request",
        "on_manifest": "on_mask_manifest",
        "finish": "finish_mask_sum",
        "on_decline": "on_mask_decline",
        "foresee": "prefetch",
        "gather": "add_chunk",
    },
    "edge.connection.connection_errors": {"STRANGER": "UNKNOWN_AUTHORITY"},
    "edge.daemon.background_training": {"HELD": "SAVING_ENERGY"},
    "edge.data.label_table": {"is_called_after_labels": "has_label_word"},
    "edge.data.source": {"room_for": "max_pictures"},
    "edge.first_boot.takeover": {"COMPLAINT": "ERROR_FILE"},
    "edge.inference.session": {"proven": "verified_session"},
    "edge.joining.join": {"SentOn": "Redirected"},
    "edge.joining.membership": {"put_in_place": "commit_membership"},
    "edge.machine.memory": {"give_back": "release_memory"},
    "edge.measure.history": {"oddity": "why_implausible"},
    "edge.meters.choose": {"look_around": "probe_meters", "look_at": "probe_meter"},
    "edge.storage.files": {"only_one": "exclusive_lock"},
    "edge.updating.slots": {"UNHEARD": "NO_CONTACT", "DIED_AGAIN": "CRASH_LOOP"},
    "export.foreign": {"Found": "Checkpoint"},
    "export.foreign.found": {"Found": "Checkpoint"},
    "protocol.classifier.class_names": {"objection": "class_list_error"},
    "protocol.wire.messages": {"FOR_A_PERSON": "NEEDS_OPERATOR"},
    "protocol.privacy.votes": {"WORD": "CAPABILITY", "BYTES_A_VOTE": "BYTES_PER_VOTE"},
    "protocol.model.base_model": {"moved": "apply_step"},
    "protocol.wire.topics": {"Door": "TopicKind", "Upward": "UplinkTopic"},
}
"""Old and new names of functions, classes and constants, by the current name of their module."""


def present_name(name: str) -> str | None:
    """Return the current name of a module that has moved, or None."""
    head = name
    tail = ""
    while head:
        if head in MOVED:
            return MOVED[head] + tail
        head, _, last = head.rpartition(".")
        tail = f".{last}{tail}"
    return None


def _renamed(module: ModuleType, name: str) -> object:
    new = RENAMED[module.__name__].get(name)
    if new is None:
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}", name=name, obj=module)
    warnings.warn(f"{module.__name__}.{name} is now {new}", DeprecationWarning, stacklevel=2)
    return getattr(module, new)


class _RenamingLoader(SourceFileLoader):
    """Adds `__getattr__` at run time. In the module's source, it would make type checkers accept any name."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["__getattr__"] = partial(_renamed, module)


class OldNames(MetaPathFinder, Loader):
    """Finds modules by their old names; both names give the same module."""

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,  # noqa: ARG002
    ) -> ModuleSpec | None:
        if fullname in RENAMED and (spec := PathFinder.find_spec(fullname, path)) and spec.origin:
            spec.loader = _RenamingLoader(fullname, spec.origin)
            return spec
        return None if present_name(fullname) is None else ModuleSpec(fullname, self)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """The module, imported by its present name."""
        now = str(present_name(spec.name))
        warnings.warn(f"{spec.name} is now {now}", DeprecationWarning, stacklevel=2)
        module = import_module(now)
        spec.loader_state = module.__spec__
        return module

    def get_code(self, fullname: str) -> CodeType | None:
        """For `python -m` with an old name."""
        spec = find_spec(str(present_name(fullname)))
        return spec.loader.get_code(spec.name) if spec and isinstance(spec.loader, InspectLoader) else None

    def exec_module(self, module: ModuleType) -> None:
        """Restore the module's spec, which `importlib` has just replaced with that of the old name."""
        if module.__spec__ is not None:
            module.__spec__ = module.__spec__.loader_state


def install() -> None:
    """Install the finder first, so that it wins over any folder that an update has left behind."""
    if not any(isinstance(finder, OldNames) for finder in sys.meta_path):
        sys.meta_path.insert(0, OldNames())
