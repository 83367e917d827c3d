"""Synchronous exchange that follows a schedule of mixing matrices (thesis (2.9), (2.10)).

After a local step, the stacked weights of the M workers are multiplied by a row-stochastic [M+1, M+1] matrix. Row 0 is
the central variable, kept by worker 0. A column-stochastic matrix runs as push-sum (gosgd.gossip.schedules.push_sum).
"""

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, ClassVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip import periods
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication_matrices import Mix, PushSumMix, SyncMixing, combine_rules
from gosgd.gossip.methods.base import METHODS, check_state, log
from gosgd.gossip.methods.matrix.options import (
    NUM_CHECKED_OPS,
    SEED_ADVICE,
    MatrixConfig,
    check_compressed_matrix,
    check_overlapped_matrix,
    check_streamed_matrix,
)
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping import GlobalSnapshots, Overlapping
from gosgd.gossip.rules import DiLoCo, UpdateRule
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE
from gosgd.gossip.rules.execution.runner import RuleRunner
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.schedules import mixing
from gosgd.gossip.schedules.agreement import MatrixConsistencyCheck
from gosgd.gossip.schedules.block_mixing import PendingTransfer
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic, NeighbourExchange, communicates_via_cpu
from gosgd.gossip.schedules.push_sum import PushSumWeights
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.utils.errors import ConfigError, UserError


class WeightedSnapshots(GlobalSnapshots):
    _exchange: MatrixExchange

    def publish(self) -> None:
        super().publish()
        if self._exchange.job.hosts is not None and not self._exchange._masses.are_equal:
            mean = self._exchange._mass_weighted_mean(self._exchange.flat.vector.clone())
            self.mean = self.mean and self.mean._replace(vector=mean)


@METHODS.register(MatrixConfig)
class MatrixExchange(Overlapping):
    """Synchronous decentralized SGD (D-PSGD or SGP) with any topology or sequence of mixing matrices.

    Worker j sends its weights to each worker m with K[m, j] != 0. Worker 0 stores the central weights, which start at
    the common initial weights. A new method can subclass this class and override only `Options`.
    """

    Options: ClassVar[type[MethodConfig]] = MatrixConfig
    traits = LockstepTraits(replicates=True)
    snapshots_class = WeightedSnapshots

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        workers = self.job.workers
        self._schedule = combine_rules(self.options.with_seed(self.seed).exchanges(workers), workers)
        # Only a user's topology function has no known period. It may be stateful, so never call it for future steps.
        self._has_schedule_function = self._schedule.period is None
        fixed_ops = [] if self._has_schedule_function else self._schedule.exchanges.moves
        allows_any_matrix = self._has_schedule_function and self._rules is None and self._streamed_rule is None
        self._may_use_center = not self._overlap_steps and (
            allows_any_matrix or any(mixing_op.uses_center for mixing_op in fixed_ops)
        )
        self._may_use_push_sum = allows_any_matrix or any(isinstance(mixing_op, PushSumMix) for mixing_op in fixed_ops)

        self._vectors_by_row = {self.job.rank + 1: self.flat.vector}
        if self.job.rank == 0 and self._may_use_center:
            self._vectors_by_row[0] = torch.empty_like(self.flat.vector)
        self._center_was_updated = self._center_restored = False
        self._neighbour_exchange = NeighbourExchange(
            self.job.rank, self.flat.vector.device, self._count_transfer, self._start_all_reduce
        )
        self._agreement: MatrixConsistencyCheck | None = None
        self._check_same_matrix: Callable[[], None] | None = None
        self._connected_edges: set[tuple[int, ...]] = set()
        self._initial_ops: dict[int, Mix] | None = None  # early mixing matrices by step, for the convergence check
        self._used_edges: mixing.UsedEdges | None = None
        self._exchange_count = self._sent_bytes = 0
        self._sent_messages: float = 0

        self._cached_round: tuple[int, Mix | None] | None = None  # the step and matrix of the upcoming exchange
        # Compression alone runs through the base rule, which needs no optimizer hook.
        has_rule = self._rules and not (self._rules.compression and type(self._rules.rule) is UpdateRule)
        self.rule_runner: RuleRunner | None = self._rules.main_runner if self._rules and has_rule else None

        self._masses = PushSumWeights(workers)
        self._has_loaded_masses = self._lr_factor_was_read = False
        self._lr_scaling = LearningRateScaling(lambda: self.lr_factor, self.flat)
        self.tracer.lr_factor = lambda: self._lr_scaling.applied
        if self._may_use_push_sum:
            self._lr_scaling.search(p for module in self.modules for p in module.parameters())

        self.departure.on_release.append(self._lr_scaling.close)
        if self.rule_runner is not None:
            self.departure.on_release.append(self.rule_runner.close)
            self.tracer.obstacle = NO_TRACE_MESSAGE
        if self._may_use_center:
            self.loads.adopt = self._adopt_loads
        rule = self._rules and self._rules.rule
        self.loads.has_outer_optimizer = isinstance(rule, DiLoCo) and (rule.outer_lr, rule.outer_momentum) != (1, 0)

    # ---- Startup

    def _open_transport(self) -> Transport:
        self.check_exchanges(self.options, self.job.workers)  # before the rank is reserved
        return super()._open_transport()

    @classmethod
    def check_exchanges(cls, options: MethodConfig, workers: int) -> None:
        """Reject a subclass that declares exchanges which the inherited `step` cannot perform."""
        if type(options).exchanges is MatrixConfig.exchanges or cls.step is not MatrixExchange.step:
            return
        for rule in options.exchanges(workers):
            if not isinstance(rule, SyncMixing) or rule.before:
                raise UserError(
                    f"got {type(rule).__name__} in the exchanges of {cls.__name__}, expected SyncMixing after the"
                    " optimizer step; write an asynchronous algorithm as a gosgd.PeerRule for the method p2p"
                )

    @classmethod
    def create_side_groups(cls, options: MethodConfig, shard: Shard, workers: int) -> dict[str, dist.ProcessGroup]:
        """Add a gloo process group for checking that all workers use the same mixing matrices."""
        groups = super().create_side_groups(options, shard, workers)
        return groups | {"agreement": shard.group_with_replicas(workers, "gloo", options.collective_timeout())}

    def overlap(self, optimizer: Optimizer) -> None:
        """Register an optimizer. Push-sum divides its learning rate by this worker's push-sum weight."""
        super().overlap(optimizer)
        if self._may_use_push_sum:
            self._lr_scaling.end_search()
            self._lr_scaling.attach(optimizer)
        if self._rules is not None and self.rule_runner is not None:
            self._rules.attach(optimizer, self._before_update)

    def _weights_ready(self) -> None:
        """Initialize central and push-sum weights unless restored, and check that all workers use the same schedule."""
        super()._weights_ready()
        self._neighbour_exchange.group = self.side_groups.get("overlap", self.group)
        if 0 in self._vectors_by_row:
            if self.steps == 0 or not self._center_restored:
                self._vectors_by_row[0].copy_(self.flat.vector)
            self.tracer.center(self._vectors_by_row[0], self.steps)
        if self._may_use_push_sum and not self._has_loaded_masses:
            mixing_ops = map(self._schedule.at, range(self.steps))
            applied_ops = (
                mixing_op for step, mixing_op in enumerate(mixing_ops) if step + self._overlap_steps < self.steps
            )
            for mixing_op in filter(None, applied_ops):
                self._masses.advance(mixing_op)
        self._lr_scaling.prepare_replay(1 / self._local_mass)
        self._set_published_mass()
        if self.job.workers > 1:
            self._compare_schedules()
            if self._has_schedule_function and self.steps == 0:
                self._used_edges = mixing.UsedEdges(self.job.workers)
            if self.job.rank == 0 and not self.job.supervised:  # otherwise the launcher has validated the schedule
                self._check_schedule()
        if self.job.rank == 0 and isinstance(self.options, MatrixConfig):
            for warning in self.options.option_warnings():
                self.show(f"warning: {warning}")
        self._start_rules()

    def _constant_op(self) -> Mix | None:
        return None if self._has_schedule_function else next(iter(self._schedule.exchanges.moves), None)

    def _compare_schedules(self) -> None:
        self._agreement = MatrixConsistencyCheck(self.job.workers, self.side_groups["agreement"])
        self._agreement.announce(
            [] if self._has_schedule_function else self._schedule.exchanges.moves,
            "got different matrices on the workers, expected the same schedule, tau, blocks and file on all of them,"
            " and a rule or compress on all or none",
            settings=(
                self._schedule.rate,
                self._schedule.period,
                self._overlap_steps,
                self._block_slices,
                not self._rules,
            ),
        )
        self._agreement.wait()
        if self.job.clock.simulated and not self._has_schedule_function and self._rules is None:
            # Fixed matrices need no further comparison, and the process group's polling thread slows large simulations.
            dist.destroy_process_group(self._agreement.group)
            self.side_groups = {name: group for name, group in self.side_groups.items() if name != "agreement"}
            self._agreement = None

    def _check_schedule(self) -> None:
        """Warn if the topology may keep the models from converging. A topology function is checked during training."""
        if not self._has_schedule_function:
            for warning in self.options.warnings(self.job.workers):
                log.warning("%s", warning)
        elif self.steps == 0:
            self._initial_ops = {}

    def _check_initial_ops(self) -> None:
        if self._initial_ops is not None and self.steps:
            for problem in mixing.convergence_warnings(
                periods.detect_period(self._initial_ops.get, range(self.steps), self.steps)
            ):
                log.warning("schedule: %s", problem)
        self._initial_ops = None

    # ---- Training steps

    def _before_update(self) -> None:
        """Run the update rule's gradient hook, passing the mixing matrix of the next exchange."""
        assert self._rules is not None
        if self.steps == 0 and not self.status.started:
            self.start()
        self._rules.begin_step(self.steps)
        if self._rules.main_runner.overrides("gradient"):
            self.loads.settle(ends_step=False)
            last_step = self._schedule.next_due(self.steps)
            with self.job.clock.recorder.during("exchange"):
                self._rules.change_gradient(self._round_mixing_op(last_step))

    def _round_mixing_op(self, last_step: int) -> Mix | None:
        """Return the mixing matrix to apply after `last_step`, cached since a user's function may be stateful."""
        if self._cached_round is None or self._cached_round[0] != last_step:
            try:
                mixing_op = self._mixing_op_after(last_step)
                if mixing_op is not None and self.rule_runner is not None:
                    self.rule_runner.check_matrix(mixing_op)
                if mixing_op is not None and self._rules is not None:
                    check_compressed_matrix(mixing_op)
                if mixing_op is not None and self._streamed_rule is not None:
                    check_streamed_matrix(mixing_op)
                if mixing_op is not None and self._overlap_steps:
                    check_overlapped_matrix(mixing_op)
            except UserError as error:  # restarting cannot fix an invalid matrix
                raise ConfigError(str(error)) from error
            self._cached_round = last_step, mixing_op
        return self._cached_round[1]

    def step(self) -> None:
        self._lr_scaling.end_step()
        self.count_step()
        self._check_lr_factor()
        self._exchange_due_block()
        self._lr_scaling.prepare_replay(1 / self._local_mass)

    def _plan_transfer(self, lead: int) -> PendingTransfer | None:
        last_step = self.steps - 1 + lead
        mixing_op = self._round_mixing_op(last_step) if self._schedule.due(last_step) else None
        if mixing_op is None:
            return None
        if lead == 0:
            self._end_round(mixing_op)
        masses = copy.copy(self._masses)
        if self._may_use_push_sum and lead in self._mixing.in_flight:
            masses.values = np.array(self._mixing.in_flight[lead].masses)
        local_mass = masses.values[self.job.rank]
        op, block = masses.advance(mixing_op), self._block_slices[lead]
        return PendingTransfer(
            self.steps + self._overlap_steps,
            lead=lead,
            op=op,
            mix=partial(self._neighbour_exchange.bucket_chunks, op),
            report=lambda: self._count_transfer(MixingTraffic.of(op, self.flat.vector[block])),
            mix_in_place=partial(self._mix_block, op, block),
            check=self._check_same_matrix,
            mass_ratio=float(local_mass / masses.values[self.job.rank]),
            masses=masses.values.tolist(),
        )

    def _restart_tensors(self, indices: Sequence[int]) -> None:
        super()._restart_tensors(indices)
        if 0 in self._vectors_by_row:
            for span in (self.flat.spans[index] for index in indices):
                self._vectors_by_row[0][span] = self.flat.vector[span]

    def _end_round(self, mixing_op: Mix) -> None:
        self._exchange_count += 1
        if self._used_edges is not None:
            self._used_edges.add(mixing_op)
        if self._initial_ops is not None:
            self._initial_ops[self.steps - 1] = mixing_op
            if len(self._initial_ops) == NUM_CHECKED_OPS:
                self._check_initial_ops()

    def _mixing_op_after(self, step: int) -> Mix | None:
        """Return a step's mixing operation, and check that the other workers computed the same matrix."""
        mixing_op = self._schedule.at(step)
        assert mixing_op is None or isinstance(mixing_op, Mix)
        if self._agreement is not None and self._has_schedule_function:
            error_message = f"step {step}: got different matrices on the workers, expected the same; {SEED_ADVICE}"
            self._check_same_matrix = self._agreement.announce([mixing_op] if mixing_op else [], error_message)
            if (
                mixing_op is not None
                and mixing_op.vectors
                and (not self._overlap_steps or self._needs_nccl_connection(mixing_op))
            ):
                self._agreement.wait()
        return mixing_op

    def _needs_nccl_connection(self, mixing_op: Mix) -> bool:
        """Return whether two ranks will use NCCL send/recv for the first time, which hangs if their matrices differ."""
        if mixing_op.all_reduce_coefficients is not None or communicates_via_cpu(self.group, self.flat.vector.device):
            return False
        new_edges = set(zip(*mixing_op.messages, strict=True)) - self._connected_edges
        self._connected_edges |= new_edges
        return bool(new_edges)

    def _mix_block(self, mixing_op: Mix, block: slice) -> None:
        self._neighbour_exchange.mix(mixing_op, {row: vector[block] for row, vector in self._vectors_by_row.items()})
        self.flat.write_back(block)
        self._center_was_updated |= bool(mixing_op.matrix[0, 1:].any())
        if self.tracer.on:
            self._record_collective_move("mix", matrix=mixing_op.matrix.tolist())

    def _transfer_applied(self, transfer: PendingTransfer) -> None:
        if self._may_use_push_sum:
            self._masses.values = np.array(transfer.masses)
            self._set_published_mass()

    def _count_transfer(self, transfer: MixingTraffic) -> None:
        """Add the messages and bytes of one weight exchange to the metrics, and advance any simulated clock."""
        num_messages = transfer.messages_sent_by(self.job.rank)
        if self._streamed_rule is None:
            self._sent_messages += num_messages
        else:  # count copies of the model, so that jobs with different blocks can be compared
            model_bytes = MixingTraffic.of(transfer.move, self.flat.vector).nbytes
            self._sent_messages += num_messages * transfer.nbytes / model_bytes
        self._sent_bytes += transfer.bytes_sent_by(self.job.rank)
        for peer, nbytes in transfer.bytes_per_peer(self.job.rank, self.job.workers):
            self.job.clock.recorder.send(peer, nbytes)
        transfer.simulate(self.job.clock, self.group)

    # ---- push-sum

    @property
    def _local_mass(self) -> float:
        return float(self._masses.values[self.job.rank])

    @property
    def lr_factor(self) -> float:  # type: ignore[override]
        """Learning rate multiplier: 1 / push-sum weight. A loop without an optimizer must scale its updates by it."""
        self._lr_factor_was_read = True
        return 1 / self._local_mass

    def _check_lr_factor(self) -> None:
        if not self._lr_factor_was_read and self._local_mass != 1:
            self._lr_factor_was_read = True
            log.warning(
                "push-sum divides each update by the worker's push-sum weight, but no optimizer of the model has taken"
                " a step, so gosgd cannot do this for you; if you update the parameters without an optimizer, multiply"
                " the update by exchange.lr_factor"
            )

    def _set_published_mass(self) -> None:
        mass_units = int(TOTAL_MASS * self._local_mass / self.job.workers)
        self.snapshots.masses = [mass_units] * self.transport.blocks

    def _mass_weighted_mean(self, weights: Tensor) -> Tensor:
        return self._all_reduce_mean(weights.mul_(self._local_mass), "the weighted average")

    def average(self) -> None:
        """Replace every worker's model with the mean of all models, weighted by push-sum weight."""
        self.loads.settle(ends_step=False)
        self._apply_transfer()
        if self._masses.are_equal:
            super().average()
            return
        self._mass_weighted_mean(self.flat.vector)
        matrix = np.eye(self.job.workers + 1)
        matrix[1:, 1:] = self._masses.values / self.job.workers
        self._record_collective_move("mix", matrix=matrix.tolist())

    # ---- Shutdown

    def _leave(self, timeout_s: float) -> bool:
        runners = [] if self._rules is None else self._rules.runners.values()
        for runner in runners:  # the background thread must not announce calls meanwhile
            runner.wait()
        for runner in runners:
            runner.announce_end()
        if self._agreement is not None:
            self._agreement.leave(
                f"got another worker that is still training after this one finished its {self.steps} steps, expected"
                " the same number of steps on all workers"
            )
        for runner in runners:
            runner.wait_for_end()
        self._check_initial_ops()
        if self._used_edges is not None and (problem := self._used_edges.find_separation(self.steps)):
            self.job.checks.fail("separate_models", f"schedule: {problem}")
        if self._center_was_updated:
            final_matrix = np.eye(self.job.workers + 1)
            final_matrix[1] = final_matrix[0]  # copy the central weights into worker 0's model
            self._mix_block(Mix(range(len(final_matrix)), final_matrix), slice(0, self.flat.dimension))
        else:
            self.average()
        # gloo's threads exit only when the last reference to their process group is dropped.
        self._agreement = self._neighbour_exchange.group = None
        return self._leave_group()

    # ---- Metrics and checkpointing

    def central(self) -> Tensor | None:
        """Return the central weights (row 0 of the mixing matrix) on worker 0, or None if they were never updated."""
        return self._vectors_by_row.get(0) if self._center_was_updated else None

    def stats(self) -> dict[str, float | None]:
        mass_stats = {} if self._masses.are_equal else {"mass": self._local_mass / self.job.workers}
        return {
            "exchanges": self._exchange_count,
            "sent": self._sent_messages,
            "sent_bytes": self._sent_bytes,
            **(self._rules.stats() if self._rules else {}),
            **mass_stats,
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the push-sum weights, `UpdateRule` state, in-flight exchange and (on worker 0) central weights."""
        optional_state: dict[str, Any] = (
            {"center": self._vectors_by_row[0].clone()} if 0 in self._vectors_by_row else {}
        )
        return {
            "central": self._center_was_updated,
            "masses": self._masses.values.tolist(),
            **optional_state,
            **super().state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a `state_dict`. If worker 0 did not save it, the central weights restart from worker 0's model."""
        check_state(self, state, "central")
        self._load_transfer(state)
        self._center_was_updated = state["central"] and self._may_use_center
        self._has_loaded_masses = True
        # Keep uniform push-sum weights if the world size has changed or the checkpoint has none.
        if self._may_use_push_sum and len(state.get("masses", ())) == self.job.workers:
            self._masses.values = np.array(state["masses"], np.float64)
        if 0 not in self._vectors_by_row:
            return
        if "center" in state:
            self._vectors_by_row[0].copy_(state["center"])
            self._center_restored = True
        elif self._center_was_updated:
            log.warning(
                "matrix: the checkpoint has no central variable, because it was not saved by worker 0; initializing the"
                " central variable with worker 0's weights"
            )
