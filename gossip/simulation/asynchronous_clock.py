"""Simulated time for asynchronous methods, whose result depends on the order of events.

Workers compute their gradients in parallel. Everything else (merging, sending, reading the job's progress, evaluating
and checkpointing) happens during a worker's *turn*, which only one worker holds at a time. Turns are granted in order
of simulated time, so OS scheduling cannot affect the result.
"""

import time
from collections.abc import Callable, Hashable, Sequence

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.recorder import SERVER
from gosgd.gossip.communication.transports.base import MAX_EAGER_BYTES
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.computation import Workload
from gosgd.gossip.simulation.event_queue import EventQueue
from gosgd.gossip.simulation.network import Message
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.simulated_clock import SimulatedClock
from gosgd.gossip.simulation.turns import TurnScheduler

CONTROL_BYTES = 2 * 400
"""What the announcement and the acknowledgement of a message add to a real link, with their TCP and UCX headers.
Only `rho: auto` pays them, because it chooses small blocks. All other exchanges are compared by their payload."""


class AsynchronousClock(SimulatedClock):
    """A simulated clock that runs workers one at a time in order of simulated time. Only gradients run in parallel."""

    def __init__(
        self,
        options: SimulateConfig,
        job: Job,
        seed: int,
        micro_batches: int = 1,
        processes: int = 1,
        workload: Workload | None = None,
    ) -> None:
        super().__init__(options, job, seed, micro_batches, processes, workload)
        self._server_rank = self._cluster.server
        self._broadcast_bytes = 0  # bytes of new weights to broadcast to this worker's DDP ranks before the next step
        self._scheduler: TurnScheduler | None = None
        self._queue: EventQueue | None = None  # shared simulation state; None unless it is this worker's turn to run
        self._now = 0.0
        # Messages delay the next step. To pass the turn at once would let peers act in the middle of a push or a merge.
        self._message_work_s = 0.0
        self._polling_seconds = 0.0
        self._micro_batches = micro_batches
        self._turns_per_step = 1  # until the worker asks for a turn between micro-batches
        self._parts_left_s: list[float] = []  # the parts of this step that follow the worker's next turn
        self._transfers: dict[Hashable, tuple[float, float]] = {}  # start and arrival of sent and received messages
        self._sent: dict[Hashable, tuple[int | str, int]] = {}  # receiver and size of the messages in flight
        self._delays: dict[Hashable, tuple[float, float]] = {}  # of sent messages, before and after their transfer
        self.on_interrupt: Callable[[], None] = lambda: None
        self.before_micro_batch: Callable[[], None] = lambda: None  # called after an exchange within a step

    def start(self, me: WorkerId, view: JobView, times: Sequence[float]) -> None:
        self._worker_id = me.rank, me.generation
        self._view = view
        network = self._cluster.network()
        self._scheduler = TurnScheduler(
            self._job.directory, view, self._worker_id, EventQueue(self._job.workers, network)
        )
        self._is_training = True
        queue = self._acquire_turn()
        if me.generation == 0 and not queue.skipped:  # when resuming, continue from the checkpointed simulated time
            queue.network.advance(max(times))
        queue.wait_until(self._worker_id, queue.network.now)
        self._pass_turn()
        self._acquire_turn()

    def now(self) -> float:
        return self._now + self._message_work_s

    def times(self) -> list[float]:
        return [self.now()]

    def _acquire_turn(self) -> EventQueue:
        """Block until this worker's event is next in simulated time. Return the event queue, for exclusive use."""
        assert self._scheduler is not None
        while self._queue is None:
            self._queue = queue = self._scheduler.wait()
            self._now = queue.network.now
            for message, sender, start, end in queue.deliveries.pop(self._job.rank, ()):
                self._transfers[message] = start, end
                if sender == self._job.rank and message in self._sent:
                    self.recorder.simulate_message(*self._sent.pop(message), start, end)
            for (rank, _), step in queue.skipped.items():
                self.first_missed_steps.setdefault(rank, step)
            if queue.interrupted:
                self.on_interrupt()
                self._pass_turn()
        return self._queue

    def interrupt_all(self) -> None:
        """Call `on_interrupt` in every training worker at the current time, from the highest rank to the lowest."""
        queue = self._acquire_turn()
        training = [(worker.rank, worker.generation) for worker in self._view.members() if self._view.trains(worker)]
        responsive = [worker for worker in training if worker == self._worker_id or worker in queue]
        queue.interrupted = [*reversed(responsive), self._worker_id]
        self._pass_turn()
        self._acquire_turn()

    def _pass_turn(self) -> None:
        assert self._scheduler is not None and self._queue is not None
        self._scheduler.pass_turn(self._queue)
        self._queue = None

    def begin_step(self, step: int) -> None:
        self._step = step
        self._now, self._message_work_s = self.now(), 0.0
        start = self._now + self._cluster.broadcast_seconds(self._broadcast_bytes)
        self._broadcast_bytes = 0
        seconds = self._step_seconds(self._job.rank, step)
        self.recorder.simulate_compute(start, start + seconds)
        self._parts_left_s = [seconds / self._turns_per_step] * self._turns_per_step
        self._compute_until(start + self._parts_left_s.pop())

    def _compute_until(self, end: float) -> None:
        self._acquire_turn().wait_until(self._worker_id, end)
        self._message_work_s = 0.0
        self._pass_turn()

    def end_micro_batch(self) -> None:
        self._turns_per_step = self._micro_batches
        self._acquire_turn()

    def begin_micro_batch(self) -> None:
        if self._parts_left_s:
            self.before_micro_batch()
            self._compute_until(self.now() + self._parts_left_s.pop())

    def wait_for_turn(self) -> None:
        self._acquire_turn()
        while self._parts_left_s:  # the rest of the step has no exchange between its micro-batches
            self._compute_until(self.now() + self._parts_left_s.pop())
            self._acquire_turn()

    def is_due(self, worker: tuple[int, int]) -> bool:
        return self._queue is not None and self._queue.is_due(worker)

    def yield_turn(self) -> None:
        self._acquire_turn().wait_for_due_workers(self._worker_id)
        self._pass_turn()
        self._acquire_turn()

    def idle(self, seconds: float) -> None:
        self._polling_seconds += seconds
        if self._queue is None or self._queue.all_idle:
            time.sleep(seconds)  # really sleep, because the caller may be waiting for a process outside the simulation
        if self._queue is not None:
            self._queue.mark_idle(self._worker_id)
            self._pass_turn()
            self._acquire_turn()

    def polling_time(self) -> float:
        return self._polling_seconds

    def close(self) -> None:
        self.finish()
        if self._queue is not None:
            self._pass_turn()
        if self._scheduler is not None:
            self._scheduler.close()
            self._scheduler = None

    def send(
        self, message: Hashable, receiver: int, nbytes: int, header_bytes: int = 0, departure: float | None = None
    ) -> None:
        if self._queue is not None:
            nbytes = self.simulated_bytes(nbytes)
            self._broadcast_bytes += nbytes  # received weights go to all DDP ranks; assume as many arrive as are sent
            self._sent[message] = receiver, nbytes + header_bytes
            request_s = latency_s = 0.0
            if self.crosses_link(self._job.rank, receiver):
                latency_s = self.latency_s
                header_bytes += 0 if departure is None else CONTROL_BYTES
                if departure is None or nbytes > MAX_EAGER_BYTES:
                    request_s = 2 * latency_s  # the announcement, and then the receiver's read request
            if self._message_work_s:  # it cannot leave before it is written
                request_s += max(0.0, self.now() - (departure or self._now))
            self._delays[message] = request_s, latency_s
            start = (departure or self._now) + request_s
            self._queue.network.send([Message(message, self._job.rank, receiver, nbytes + header_bytes, start)])

    def write_message(self, share: float) -> None:
        if self._is_training:
            self._message_work_s += share * self.computation.write_s

    def merge_message(self, share: float) -> None:
        if self._is_training:
            self._message_work_s += share * self.computation.merge_s

    def in_flight(self, message: Hashable) -> bool:
        return self._queue is not None and message in self._queue.network.in_flight

    def acknowledgement_in_flight(self, message: Hashable) -> bool:
        if self._queue is None or self._queue.all_idle or message not in self._delays or message not in self._transfers:
            return False
        # Count from the arrival, not the merge: equal workers merge in phase here, but real ones do not.
        (_, arrival), (_, latency_s) = self._transfers[message], self._delays[message]
        return self._now < arrival + latency_s

    def transfer_end(self, message: Hashable) -> float:
        _, arrival = self.reception(message)
        return arrival - sum(self._delays.get(message, ()))

    def reception(self, message: Hashable) -> tuple[float, float]:
        # A message has no times if it was delivered instantly, after the end of training.
        return self._transfers.pop(message, (self._now, self._now))

    def send_to_server(self, nbytes: int) -> None:
        self._wait_for_message(self._job.rank, self._server_rank, nbytes)
        self.write_message(self._share_of(nbytes))

    def receive_from_server(self, nbytes: int) -> None:
        self._broadcast_bytes += self.simulated_bytes(nbytes)
        self._wait_for_message(self._server_rank, self._job.rank, nbytes)
        self.merge_message(self._share_of(nbytes))

    def _wait_for_message(self, sender: int, receiver: int, nbytes: int) -> None:
        if self._is_training and (nbytes or self._cluster.latency_s):
            self._sent[self._worker_id] = SERVER, self.simulated_bytes(nbytes)
            self._acquire_turn().wait_for_message(self._worker_id, sender, receiver, self.simulated_bytes(nbytes))
            self._pass_turn()
            self._acquire_turn()
