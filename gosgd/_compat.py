"""Keeps the module paths and names of earlier releases working, for imports, pickles and `python -m`.

`MOVED` maps each old path to the current one. An import hook then resolves both to the same object, so no module needs
a forwarding file or an alias of its own.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module, machinery, util
from operator import attrgetter
from types import CodeType, ModuleType
from typing import Any

# Paths omit the leading "gosgd.". A package's entry covers those of its modules that have none.
# "module:name" is an old name, under the current path of the module that had it. "module:*" stands for all its names.
MOVED = {
    "configs.support": "utils",
    "gossip.analysis.trace": "gossip.runtime.trace",
    "gossip.analysis.tracer": "gossip.runtime.tracer",
    "gossip.central": "gossip.communication.parameter_server",
    "gossip.clock": "gossip.communication.clock",
    "gossip.consensus": "gossip.runtime.consensus",
    "gossip.consensus.consensus_error": "gossip.weights.consensus_error",
    "gossip.devices": "gossip.runtime.devices",
    "gossip.devices.sharded_replicas": "gossip.weights.sharded_replicas",
    "gossip.diloco": "gossip.methods.async_diloco",
    "gossip.health": "gossip.runtime.health",
    "gossip.health.divergence": "gossip.weights.divergence",
    "gossip.job": "gossip.runtime.job",
    "gossip.kinds": "gossip.runtime.traits",
    "gossip.lifecycle": "gossip.runtime.lifecycle",
    "gossip.lifecycle.coordination": "gossip.runtime.legacy",
    "gossip.lifecycle.supervision": "gossip.runtime.legacy",
    "gossip.membership": "gossip.communication.membership",
    "gossip.membership.control_words": "gossip.communication.membership.control_block",
    "gossip.membership.job_directory": "gossip.communication.membership.shm_directory",
    "gossip.membership.lanes": "gossip.communication.membership.mailboxes",
    "gossip.methods.async_diloco_options": "gossip.methods.async_diloco.options",
    "gossip.methods.gosgd_options": "gossip.methods.gosgd.options",
    "gossip.methods.gosgd_simulation": "gossip.methods.gosgd.consensus_simulation",
    "gossip.methods.group_gossip": "gossip.methods.gosgd.group_gossip",
    "gossip.methods.matrix_options": "gossip.methods.matrix.options",
    "gossip.methods.vector_gossip": "gossip.methods.gosgd.vector_gossip",
    "gossip.parameter_server": "gossip.communication.parameter_server",
    "gossip.queue": "gossip.communication.queue",
    "gossip.queue.adaptive_peers": "gossip.methods.gosgd.adaptive_peers",
    "gossip.queue.automatic_rate": "gossip.methods.gosgd.automatic_rate",
    "gossip.queue.compensation": "gossip.methods.gosgd.compensation",
    "gossip.queue.cost_meter": "gossip.methods.gosgd.cost_meter",
    "gossip.queue.joining_and_leaving": "gossip.methods.gosgd.leaving",
    "gossip.queue.learning_rate_scaling": "gossip.weights.learning_rate_scaling",
    "gossip.queue.link_pacer": "gossip.methods.gosgd.link_pacer",
    "gossip.queue.peer_selection": "gossip.methods.gosgd.peer_selection",
    "gossip.queue.protocol": "gossip.methods.gosgd.protocol",
    "gossip.queue.push_policy": "gossip.methods.gosgd.push_policy",
    "gossip.queue.weight_request": "gossip.methods.gosgd.weight_request",
    "gossip.rule_execution": "gossip.rules.execution",
    "gossip.simulated_time": "gossip.simulation",
    "gossip.store": "gossip.communication.store",
    "gossip.synchronous": "gossip.methods.balanced_sync",
    "gossip.transports": "gossip.communication.transports",
    "gossip.transports.int8_format": "gossip.weights.int8_format",
    "gossip.weight_means": "gossip.weights.weight_means",
    "gossip.weights.added_tensor_groups": "gossip.methods.gosgd.added_tensor_groups",
    "gossip.weights.added_tensor_search": "gossip.runtime.added_tensor_search",
    "launch.cluster.script_job": "extras.run.launcher.script_job",
    "launch.placement": "launch.rendezvous",
    "launch.placement.places": "launch.rendezvous.launch_targets",
    "launch.placement.roster": "launch.rendezvous.host_table",
    "launch.programs": "launch.jobs",
    "launch.programs.program": "launch.jobs.job_definition",
    "launch.programs.regularized_layers": "launch.jobs.validation",
    "launch.programs.script_imports": "launch.jobs.imported_modules",
    "launch.programs.script_method": "extras.run.launcher.script_method",
    "launch.programs.script_plan": "extras.run.launcher.script_plan",
    "launch.programs.script_program": "extras.run.launcher.script_program",
    "launch.programs.script_supervisor": "extras.run.launcher.script_supervisor",
    "launch.programs.yaml_program": "launch.jobs.yaml_definition",
    "launch.supervisor.script_output": "extras.run.launcher.script_output",
    "launch.tools.consensus": "launch.consensus",
    "launch.tools.report": "launch.report",
    "launch.tools.sweep": "launch.sweep",
    "launch.workers.script_main": "extras.run.launcher.script_main",
    "launch.workers.script_reporter": "extras.run.launcher.script_reporter",
    "launch.workers.script_streams": "extras.run.launcher.script_streams",
    "trainers.diagnosis": "launch.diagnosis",
    "trainers.integrations": "extras.integrations",
    "trainers.optim.hidden_matrices": "gossip.weights.hidden_matrices",
    "trainers.optim.orthogonalization": "gossip.weights.orthogonalization",
    "trainers.user_scripts": "extras.run",
    "trainers.user_scripts.safeguard": "utils.safeguard",
    "configs.loader:Loaded": "LoadedConfig",
    "configs:Loaded": "LoadedConfig",
    "gossip.analysis.simulator:Settings": "ConsensusSimConfig",
    "gossip.communication.membership.control_block:Lanes": "MailboxLayout",
    "gossip.communication.membership.control_block:Words": "ControlBlock",
    "gossip.communication.membership.mailboxes:LaneReader": "MailboxReader",
    "gossip.communication.membership.mailboxes:LaneWriter": "MailboxWriter",
    "gossip.communication.membership.member:Finish": "StopReason",
    "gossip.communication.membership.member:Member": "WorkerId",
    "gossip.communication.membership.shm_directory:JobDirectory": "ShmDirectory",
    "gossip.communication.membership.status:MemberStatus": "WorkerStatus",
    "gossip.communication.membership.status:WorkerStatus.steps_made": "process_steps",
    "gossip.communication_matrices:Move": "MixingOp",
    "gossip.communication_matrices:Rule": "MixingRule",
    "gossip.communication_matrices:Together": "SyncMixing",
    "gossip.communication_matrices:WithCenter": "ServerMixing",
    "gossip.communication_matrices:WithPeer": "PeerMixing",
    "gossip.methods.async_diloco:*": "gossip.methods.async_diloco.exchange:*",
    "gossip.methods.balanced_sync.group:Group": "QuorumGroup",
    "gossip.methods.balanced_sync:*": "gossip.methods.balanced_sync.exchange:*",
    "gossip.methods.gosgd.added_tensor_groups:Group": "TensorGroup",
    "gossip.methods.gosgd.leaving:JobOverError": "gossip.communication.queue.first_weights:JobOverError",
    "gossip.methods.gosgd.leaving:bootstrap": "gossip.methods.gosgd.receiving:bootstrap",
    "gossip.methods.gosgd.leaving:maintain": "gossip.methods.gosgd.receiving:poll",
    "gossip.methods.gosgd.leaving:must_begin": "gossip.communication.queue.first_weights:must_begin",
    "gossip.methods.gosgd.leaving:pass_weights_on": "gossip.methods.gosgd.receiving:pass_weights_on",
    "gossip.methods.gosgd.leaving:weights_are_lost": "gossip.communication.queue.first_weights:weights_are_lost",
    "gossip.methods.gosgd.weight_request:PATIENCE_S": "gossip.communication.queue.first_weights:PATIENCE_S",
    "gossip.methods.gosgd:*": "gossip.methods.gosgd.exchange:*",
    "gossip.methods.matrix:*": "gossip.methods.matrix.exchange:*",
    "gossip.runtime.health.recovery:Replacement": "RecoveryResult",
    "gossip.runtime.legacy:*": "gossip.runtime.traits.base:*",
    "gossip.runtime.legacy:CollectiveSupervision": "LockstepTraits",
    "gossip.runtime.legacy:GossipSupervision": "GossipTraits",
    "gossip.runtime.legacy:RejoiningSupervision": "RejoiningTraits",
    "gossip.runtime.legacy:Supervision": "MethodTraits",
    "gossip.runtime.traits.balanced:Balanced": "BalancedTraits",
    "gossip.runtime.traits.base:Kind": "MethodTraits",
    "gossip.runtime.traits.base:Rejoining": "RejoiningTraits",
    "gossip.runtime.traits.lockstep:Lockstep": "LockstepTraits",
    "gossip.runtime.traits.peers:Pushing": "GossipTraits",
    "gossip.runtime.traits.peers:Surviving": "FaultTolerantTraits",
    "gossip.runtime.traits.with_server:WithServer": "ParameterServerTraits",
    "gossip.weights.flat_parameters:FlatParameters.forget_gathered": "reshard",
    "gossip.weights.sharded_replicas:forget_gathered": "reshard",
    "launch.diagnosis.stacks:Place": "SourceLocation",
    "launch.errors:say": "print_message",
    "launch.jobs.job_definition:Program": "JobDefinition",
    "launch.jobs.job_definition:ProgramPlan": "JobPlan",
    "launch.jobs.yaml_definition:YamlProgram": "YamlJobDefinition",
    "launch.rendezvous.host_table:Roster": "HostTable",
    "launch.rendezvous.launch_targets:Place": "LaunchTarget",
    "launch.report.groups:Group": "SeedGroup",
    "launch.report.local_models:Line": "MetricsLine",
    "launch.report.run_reader:Line": "MetricsLine",
    "launch.tools.advice:Rule": "Recommendation",
    "regularizers.data_flow:Place": "HookPoint",
    "trainers.checkpoints.file_format:About": "CheckpointMetadata",
    "trainers.config:Run": "RunConfig",
    "trainers.data.files.column_names:folded": "normalize_name",
    "trainers.data.images.image_splits:folded": "normalize_name",
    "trainers.data.text.corpus.document_types:Account": "ReadStats",
    "trainers.evaluation.sharded_evaluation:gather_at_step": "gossip.runtime.legacy:gather_at_step",
    "trainers.job_shards:steps_of_ranks": "trainers.evaluation.step_counts:steps_of_ranks",
    "trainers.run_files.loggers:Line": "MetricsRecord",
}

_PREFIX = "gosgd."
_HAVE_OLD_NAMES = {path.partition(":")[0] if ":" in path else path.rpartition(".")[0] for path in MOVED}


def current_module(name: str) -> str:
    """Return the current full name of a module or package."""
    prefix = path = name.removeprefix(_PREFIX)
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return _PREFIX + MOVED[prefix] + path.removeprefix(prefix) if prefix else name


def _old_attribute(module: str, name: str) -> Any:
    """The `__getattr__` of a module, for names and submodules that are now elsewhere."""
    path, submodule = module.removeprefix(_PREFIX), f"{module}.{name}"
    if not name.startswith("__"):
        if target := MOVED.get(f"{path}:{name}") or MOVED.get(f"{path}:*", "").replace("*", name):
            owner, _, new_name = target.partition(":")
            return getattr(import_module(_PREFIX + owner), new_name)
        if current_module(submodule) != submodule and util.find_spec(submodule) is not None:
            return import_module(submodule)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _add_alias(module: ModuleType, old: str, new: str) -> None:
    """Define an old name in its module or class. Unlike `__getattr__`, this also works with `import *`."""
    owner, _, name = old.rpartition(".")
    if owner:
        setattr(getattr(module, owner), name, property(attrgetter(new)))
        return
    setattr(module, name, getattr(module, new))
    if new in getattr(module, "__all__", ()):
        module.__all__.append(name)


class _OldNamesLoader(machinery.SourceFileLoader):
    """Loads a current module, and adds its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        prefix = f"{self.name.removeprefix(_PREFIX)}:"
        for old, new in MOVED.items():
            if old.startswith(prefix) and ":" not in new:
                _add_alias(module, old.removeprefix(prefix), new)
        vars(module)["__getattr__"] = partial(_old_attribute, self.name)


class _OldPathLoader(machinery.SourceFileLoader):
    """Loads a module by its old path. `name` and `path` are the current ones."""

    def exec_module(self, module: ModuleType) -> None:
        if hasattr(module, "__path__"):  # its modules may have moved to several packages
            vars(module)["__getattr__"] = partial(_old_attribute, module.__name__)
        else:
            sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, fullname: str) -> CodeType | None:
        return super().get_code(self.name)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> machinery.ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        if (new_name := current_module(name)) != name:
            new = util.find_spec(new_name)
            if new is None or new.origin is None:
                return None
            loader, is_package = _OldPathLoader(new_name, new.origin), new.submodule_search_locations is not None
            return machinery.ModuleSpec(name, loader, origin=new.origin, is_package=is_package)
        if name.removeprefix(_PREFIX) not in _HAVE_OLD_NAMES:
            return None
        spec = machinery.PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, machinery.SourceFileLoader):
            spec.loader = _OldNamesLoader(name, spec.loader.path)
        return spec


# It comes first, because an old folder may still exist with nothing but `__pycache__` in it.
sys.meta_path.insert(0, _Finder())
