"""Exchange by a schedule of communication matrices (thesis (2.9), (2.10)).

W(t+1) = K(t) W(t+1/2) with K(t) [M+1, M+1] row-stochastic; row and column 0 belong to w~, which worker 0 keeps.
A column-stochastic matrix runs as push-sum, see gosgd.gossip.schedules.push_sum.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip import periods
from gosgd.gossip.communication.queue.mass import TOTAL
from gosgd.gossip.communication_matrices import Mix, Push, as_one_rule
from gosgd.gossip.methods.base import METHODS, log
from gosgd.gossip.methods.matrix.options import (
    CHECKED_MOVES,
    SEED_ADVICE,
    MatrixConfig,
    check_overlapped_matrix,
)
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping import Overlapping
from gosgd.gossip.rules.execution.loading import NO_TRACE_OF_RULES
from gosgd.gossip.rules.execution.runner import RuleRunner
from gosgd.gossip.runtime.traits.lockstep import LockstepTraits
from gosgd.gossip.schedules import mixing
from gosgd.gossip.schedules.agreement import Agreement
from gosgd.gossip.schedules.delayed_mixing import PendingTransfer
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic, NeighbourExchange, sends_from_host
from gosgd.gossip.schedules.push_sum import Masses
from gosgd.gossip.schedules.stochastic_matrices import checked as checked
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.utils.errors import ConfigError, UserError


@METHODS.register(MatrixConfig)
class MatrixExchange(Overlapping):
    """Synchronous decentralized SGD (D-PSGD or SGP) with any topology or sequence of mixing matrices.

    Worker j sends its weights to each worker m with K[m, j] != 0. w~ starts at the common initial weights and is stored
    on worker 0. A new method can derive from this class and only replace the options.
    """

    Options: ClassVar[type[MethodConfig]] = MatrixConfig
    kind = LockstepTraits(replicates=True)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        workers = self.job.workers
        self._rule = as_one_rule(self.options.with_seed(self.seed).exchanges(workers), workers)
        # A function may have a state, so a worker calls it once for each step and never looks ahead.
        self._is_function = self._rule.period is None
        known = [] if self._is_function else self._rule.exchanges.moves
        update_rule = self.options.update_rule() if isinstance(self.options, MatrixConfig) else None
        any_matrix = self._is_function and update_rule is None
        self._may_use_center = not self._overlap_steps and (any_matrix or any(move.uses_center for move in known))
        self._may_push = any_matrix or any(isinstance(move, Push) for move in known)

        self._rows = {self.job.rank + 1: self.flat.vector}
        if self.job.rank == 0 and self._may_use_center:
            self._rows[0] = torch.empty_like(self.flat.vector)
        self._central = self._restored = False
        self._neighbours = NeighbourExchange(
            self.job.rank, self.flat.vector.device, self._count_transfer, self._all_reduce
        )
        self._agreement: Agreement | None = None
        self._check_agreement: Callable[[], None] = lambda: None  # on the newest matrix
        self._connected_edges: set[tuple[int, ...]] = set()
        self._first_moves: dict[int, Mix] | None = None  # by step, until they have been checked
        self._exchanges = self._sent_bytes = 0
        self._sent: float = 0

        self._round: tuple[int, Mix | None] | None = None  # the last step of the current round, and its move
        self.rule_runner: RuleRunner | None = None
        self._saved_rule: dict[str, Any] | None = None
        if update_rule is not None:
            self.rule_runner = RuleRunner(
                update_rule, self.flat, self.job, self._neighbours, lambda line: self._show(line)
            )

        self._masses = Masses(workers)
        self._has_loaded_masses = self._lr_factor_was_read = False
        self._scaling = LearningRateScaling(lambda: self.lr_factor)
        self.tracer.lr_factor = lambda: self._scaling.applied
        if self._may_push:
            self._scaling.search(one for module in (self._model, *self._other_modules) for one in module.parameters())

    # ---- start

    @classmethod
    def create_side_groups(cls, options: MethodConfig, shard: Shard, workers: int) -> dict[str, dist.ProcessGroup]:
        """Add the group in which the workers compare their matrices."""
        groups = super().create_side_groups(options, shard, workers)
        return groups | {"agreement": shard.group_with_replicas(workers, backend="gloo")}

    def overlap(self, optimizer: Optimizer) -> None:
        """Name an optimizer of the weights. Push-sum divides its learning rate by the mass of this worker."""
        super().overlap(optimizer)
        if self._may_push:
            self._scaling.end_search()
            self._scaling.attach(optimizer)
        if self.rule_runner is not None:
            self.rule_runner.attach(optimizer, self._before_update)

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        """Record this worker's moves for `gosgd replay`, which is impossible with an update rule."""
        if self.rule_runner is not None:
            raise UserError(NO_TRACE_OF_RULES)
        super().record(folder, updates, job_step)

    def _weights_ready(self) -> None:
        """Set w~ and the masses, unless they come from a checkpoint, and compare the schedules of the workers."""
        super()._weights_ready()
        self._neighbours.group = self.side_groups.get("overlap", self.group)
        if 0 in self._rows:
            if self.steps == 0 or not self._restored:
                self._rows[0].copy_(self.flat.vector)
            self._record_center(self._rows[0])
        if self._may_push and not self._has_loaded_masses:
            moves = map(self._rule.at, range(self.steps))
            applied = (move for step, move in enumerate(moves) if step + self._overlap_steps < self.steps)
            for move in filter(None, applied):
                self._masses.advance(move)
        self._publish_with_mass()
        if self.job.workers > 1:
            self._compare_schedules()
            if self.job.rank == 0 and not self.job.supervised:  # a launcher has looked at the schedule
                self._check_schedule()
        if self.job.rank == 0 and isinstance(self.options, MatrixConfig):
            for warning in self.options.option_warnings():
                self._show(f"warning: {warning}")
        if self.rule_runner is not None:
            self.rule_runner.start(self.steps, self._agreement.group if self._agreement else None)
            self._restore_rule(self.rule_runner)

    def _restore_rule(self, runner: RuleRunner) -> None:
        """Restore the rule's state on all workers or on none, because rules rely on sums over the workers' states."""
        saved, self._saved_rule = self._saved_rule, None
        if self.steps == 0:
            if saved is not None:
                self._show("warning: the rule's loaded state is not used at step 0; resume with exchange.start(steps)")
            return
        known = [] if self._is_function else self._rule.exchanges.moves
        (missing,) = self.sum([not runner.can_restore(saved, known[0] if known else None)])
        if saved is not None and not missing:
            runner.restore(saved)
        elif self.job.rank == 0:
            self._show(
                f"warning: the rule's state is initialized again at step {self.steps}, because {missing} workers have"
                " no saved state for this rule, topology and number of workers"
            )

    def _compare_schedules(self) -> None:
        self._agreement = Agreement(self.job.workers, self.side_groups["agreement"])
        self._agreement.announce(
            [] if self._is_function else self._rule.exchanges.moves,
            "got different matrices on the workers, expected the same schedule, tau and file on all of them",
            settings=(self._rule.rate, self._rule.period, self._overlap_steps),
        )
        self._agreement.wait()
        if self.job.clock.simulated and not self._is_function and self.rule_runner is None:
            # Nothing is left to compare, and the polling thread of a gloo group is costly with hundreds of workers.
            dist.destroy_process_group(self._agreement.group)
            self.side_groups = {name: group for name, group in self.side_groups.items() if name != "agreement"}
            self._agreement = None

    def _check_schedule(self) -> None:
        """Warn about the matrices now if they are known, and otherwise when the first ones have been applied."""
        if not self._is_function:
            for warning in self.options.warnings(self.job.workers):
                log.warning("%s", warning)
        elif self.steps == 0:
            self._first_moves = {}

    def _check_first_moves(self) -> None:
        if self._first_moves is not None and self.steps:
            for problem in mixing.problems(periods.search(self._first_moves.get, range(self.steps), self.steps)):
                log.warning("schedule: %s", problem)
        self._first_moves = None

    # ---- steps

    def _before_update(self) -> None:
        """Let the update rule change the gradient, with the matrix of the exchange that ends this round."""
        assert self.rule_runner is not None
        if self.steps == 0 and not self.status.started:
            self.start()
        self.rule_runner.begin_step(self.steps)
        if self.rule_runner.overrides("gradient"):
            last_step = self._rule.next_due(self.steps)
            self.rule_runner.change_gradient(self._move_of_round(last_step))

    def _move_of_round(self, last_step: int) -> Mix | None:
        """Return the move after a step. The schedule is asked once for each round."""
        if self._round is None or self._round[0] != last_step:
            try:
                move = self._move_after(last_step)
                if move is not None and self.rule_runner is not None:
                    self.rule_runner.check_matrix(move)
                if move is not None and self._overlap_steps:
                    check_overlapped_matrix(move)
            except UserError as error:  # a restart would meet the same matrices
                raise ConfigError(str(error)) from error
            self._round = last_step, move
        return self._round[1]

    def step(self) -> None:
        """Count the step and exchange if the schedule has a matrix for it."""
        self.count_step()
        self._check_lr_factor()
        if self.rule_runner is not None:
            self.rule_runner.end_step(self.steps - 1)
        move = self._move_of_round(self.steps - 1) if self._rule.due(self.steps - 1) else None
        if move is None:
            self._apply_transfer(only_if_due=True)
            return
        if self._mixing is None:
            self._exchange(self._masses.advance(move))
        else:
            self._exchange_in_background(move)
        self._exchanges += 1
        self._publish_with_mass()
        if self._first_moves is not None:
            self._first_moves[self.steps - 1] = move
            if len(self._first_moves) == CHECKED_MOVES:
                self._check_first_moves()

    def _move_after(self, step: int) -> Mix | None:
        """Return the move of a step, and compare it with that of the other workers."""
        move = self._rule.at(step)
        assert move is None or isinstance(move, Mix)
        if self._agreement is not None and self._is_function:
            complaint = f"step {step}: got different matrices on the workers, expected the same; {SEED_ADVICE}"
            self._check_agreement = self._agreement.announce([move] if move else [], complaint)
            if move is not None and move.vectors and (self._mixing is None or self._connects_nccl(move)):
                self._agreement.wait()
        return move

    def _connects_nccl(self, move: Mix) -> bool:
        """Return whether NCCL meets a new edge. It then blocks the host, forever if the peer has another matrix."""
        if move.all_reduce_shares is not None or sends_from_host(self.group, self.flat.vector.device):
            return False
        new_edges = set(zip(*move.messages, strict=True)) - self._connected_edges
        self._connected_edges |= new_edges
        return bool(new_edges)

    def _exchange(self, move: Mix) -> None:
        if self.rule_runner is None:
            self._neighbours.mix(move, self._rows)
        else:
            self.rule_runner.exchange(move)
        self._central |= bool(move.matrix[0, 1:].any())
        self._record_collective_move("mix", matrix=move.matrix.tolist() if self.tracer.on else None)

    def _exchange_in_background(self, move: Mix) -> None:
        masses = Masses(self.job.workers)
        masses.values = self._masses.values if self._in_flight is None else np.array(self._in_flight.masses)
        own_mass = masses.values[self.job.rank]
        move = masses.advance(move)
        self._start_transfer(
            report=partial(self._count_transfer, MixingTraffic.of(move, self.flat.vector)),
            mix=partial(self._neighbours.mix_bucket, move),
            check=self._check_agreement,
            mass_ratio=float(own_mass / masses.values[self.job.rank]),
            masses=masses.values.tolist(),
        )

    def _transfer_applied(self, transfer: PendingTransfer) -> None:
        if self._may_push:
            self._masses.values = np.array(transfer.masses)
            self._publish_with_mass()

    def _count_transfer(self, transfer: MixingTraffic) -> None:
        """Account for one multiplication by a matrix. All traffic of the training steps passes through here."""
        messages = transfer.messages_of(self.job.rank)
        self._sent += messages
        self._sent_bytes += round(messages * transfer.nbytes)
        clock = self.job.clock
        if transfer.is_all_reduce:
            clock.all_reduce(transfer.nbytes)
        elif clock.simulated:
            clock.exchange(*transfer.senders_and_receivers(), transfer.nbytes, self.group)

    # ---- push-sum

    @property
    def _own_mass(self) -> float:
        return float(self._masses.values[self.job.rank])

    @property
    def lr_factor(self) -> float:
        """1 / mass for push-sum, and otherwise 1. A loop without an optimizer multiplies its update by this."""
        self._lr_factor_was_read = True
        return 1 / self._own_mass

    def _check_lr_factor(self) -> None:
        if not self._lr_factor_was_read and self._own_mass != 1:
            self._lr_factor_was_read = True
            log.warning(
                "push-sum divides each update by the worker's push-sum weight, but no optimizer of the model has taken"
                " a step, so gosgd cannot do this for you; if you update the parameters without an optimizer, multiply"
                " the update by exchange.lr_factor"
            )

    def _publish_with_mass(self) -> None:
        """Let the published weights of this worker count with its present mass."""
        shares = int(TOTAL * self._own_mass / self.job.workers)
        self._consensus.masses = [shares] * self.transport.blocks

    def _mean_by_mass(self, weights: Tensor) -> Tensor:
        return self._all_reduce(weights.mul_(self._own_mass)).div_(self.job.workers)

    def publish(self) -> None:
        """Publish a snapshot of the weights; in a job on several hosts, compute the consensus instead."""
        super().publish()
        if self.job.hosts is not None and not self._masses.are_equal:
            mean = self._mean_by_mass(self.flat.vector.clone())
            self._mean = self._mean and self._mean._replace(vector=mean)

    def average(self) -> None:
        """Give all workers their mean by mass."""
        self._apply_transfer()
        if self._masses.are_equal:
            super().average()
            return
        self._mean_by_mass(self.flat.vector)
        matrix = np.eye(self.job.workers + 1)
        matrix[1:, 1:] = self._masses.values / self.job.workers
        self._record_collective_move("mix", matrix=matrix.tolist())

    # ---- end

    def _leave(self, timeout_s: float) -> bool:
        if self.rule_runner is not None:
            self.rule_runner.announce_end()
        if self._agreement is not None:
            self._agreement.leave(
                f"got another worker that is still training after this one finished its {self.steps} steps, expected"
                " the same number of steps on all workers"
            )
        if self.rule_runner is not None:
            self.rule_runner.wait_for_end()
        self._check_first_moves()
        if self._central:
            inference = np.eye(self.job.workers + 1)
            inference[1] = inference[0]  # worker 0's model takes w~
            self._exchange(Mix(range(len(inference)), inference))
        else:
            self.average()
        # gloo's threads end only with the last reference to their group.
        self._agreement = self._neighbours.group = None
        return self._leave_group()

    def release(self, last: bool) -> None:
        """Do the second half of `close`, after which the optimizers are as they were before."""
        self._scaling.close()
        if self.rule_runner is not None:
            self.rule_runner.close()
        super().release(last)

    # ---- state

    def central(self) -> Tensor | None:
        """w~ [D] on worker 0, if the schedule has changed it."""
        return self._rows.get(0) if self._central else None

    def stats(self) -> dict[str, float | None]:
        """Numbers of exchanges and of sent vectors and bytes; for push-sum also this worker's share of the mass."""
        mass = {} if self._masses.are_equal else {"mass": self._own_mass / self.job.workers}
        return {"exchanges": self._exchanges, "sent": self._sent, "sent_bytes": self._sent_bytes, **mass}

    def state_dict(self) -> dict[str, Any]:
        """w~ on worker 0, whether the schedule has changed it, all masses, and the state of the rule or overlap."""
        kept: dict[str, Any] = {"center": self._rows[0].clone()} if 0 in self._rows else {}
        if self.rule_runner is not None:
            kept["rule"] = self.rule_runner.state_dict() if self.status.started else self._saved_rule
        return {"central": self._central, "masses": self._masses.values.tolist(), **kept, **super().state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state; if it comes from another worker than 0, w~ starts with worker 0's weights."""
        self._check_state(state, "central")
        self._load_transfer(state)
        if self.rule_runner is not None:
            self._saved_rule = state.get("rule")
            if self.status.started:
                self._restore_rule(self.rule_runner)
        self._central = state["central"] and self._may_use_center
        self._has_loaded_masses = True
        # Another number of workers begins with equal masses, and so does a checkpoint from before push-sum existed.
        if self._may_push and len(state.get("masses", ())) == self.job.workers:
            self._masses.values = np.array(state["masses"], np.float64)
        if 0 not in self._rows:
            return
        if "center" in state:
            self._rows[0].copy_(state["center"])
            self._restored = True
        elif self._central:
            log.warning(
                "matrix: the checkpoint has no central variable, because it was not saved by worker 0; initializing the"
                " central variable with worker 0's weights"
            )
