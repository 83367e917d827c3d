"""Base class of the methods that keep central weights on a parameter server."""

import os
import threading
import time
from collections.abc import Callable
from typing import Any, Literal

from pydantic import Field
from torch import Tensor

from gosgd.gossip.communication.parameter_server.client import CentralClient, LocalAddress, RemoteAddress
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.parameter_server.server_process import MAX_RESTARTS, ServerProcess
from gosgd.gossip.communication.parameter_server.server_protocol import check_socket_path
from gosgd.gossip.communication.queue.copy_backends import Streams
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.transfer_progress import show_progress
from gosgd.gossip.methods.base import Exchange, check_state
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.construction import vector_spec
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.health.recovery import RecoveryResult
from gosgd.gossip.runtime.traits.with_server import ParameterServerTraits
from gosgd.gossip.weights.consensus_error import Consensus

_POLL_INTERVAL_S = 0.1


class ServerBasedConfig(MethodConfig):
    """Options shared by the methods that use a parameter server.

    Attributes:
        server_loss: what to do if the parameter server fails: `restart` it while the workers wait (no update is lost),
            or `stop` the job.
        snapshot_s: seconds between checkpoints of the parameter server's weights, or longer if they are slow to save;
            0: only at the end.
    """

    server_loss: Literal["restart", "stop"] = "restart"
    snapshot_s: float = Field(default=30.0, ge=0)


class ServerSnapshots(Snapshots):
    """Remote workers also send their snapshots asynchronously to the server's host."""

    _exchange: ServerBased
    _publishes_samples = False

    def publish(self) -> None:
        super().publish()
        exchange = self._exchange
        if exchange._remote and exchange._joined and not exchange.guard.recovery.pending:
            job_step = self._counter.job_step
            exchange.client.publish(exchange.flat.vector, exchange.steps, job_step, self._publishes_samples)

    def publish_error_estimate(self) -> None:
        """Like `publish`, but from now on only a sample crosses the network. All workers must use the same call."""
        self._publishes_samples = True
        self.publish()

    def consensus(self) -> Consensus | None:
        if not self._publishes_samples:
            return super().consensus()
        center = self._exchange.central()
        return None if center is None else self._exchange.publishing.estimate_error(self.published, center)


class ServerBased(Exchange):
    """Base class of methods in which workers exchange asynchronously with a parameter server.

    A restarted worker continues with the central weights, its previous step count and an empty optimizer state. In a
    multi-host job, the server runs on worker 0's host, and a worker on that host evaluates.

    Attributes:
        client: the parameter server client, available after `start`.
    """

    traits: ParameterServerTraits = ParameterServerTraits(averages_published=False)
    options: ServerBasedConfig
    client: CentralClient
    snapshots_class = ServerSnapshots
    _streams: Streams | None = None  # on a GPU
    _last_sent_step = 0

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._joined = False  # whether this worker is connected to the server
        self._loaded: dict[str, Any] = {}  # the state from `load_state_dict`, kept until `start`
        self._stop_server: Callable[[], None] = lambda: None
        hosts = self.job.hosts
        self._remote = hosts if hosts is not None and 0 not in hosts.local_ranks else None  # None on the server's host
        self.counter.total_steps, self.counter.last_sent_step = self._total_steps, lambda: self._last_sent_step
        self.guard.recovery.replace, self.loads.adopt = self._replace_weights, self._adopt_loads
        self.departure.on_release.append(self._disconnect)

    def _open_transport(self) -> Transport:
        """Open this worker's shared memory. With several hosts, read its restart count from the rendezvous store."""
        hosts = self.job.hosts
        rank = self.job.rank
        if hosts is None:
            return super()._open_transport()
        return SharedMemory(self.job.directory, rank, vector_spec(self.options, self.flat), hosts.next_generation(rank))

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Start the server if this worker is responsible for it, wait for all workers, and fetch the central weights.

        On resume, each worker keeps its local weights and sends the central weights from its checkpoint to the server,
        which uses the newest version. If the server's host has lost them, a worker's local weights take their place.
        """
        check_socket_path(self.job.directory.path.parent)
        self.flat.synchronize()
        address = RemoteAddress(self._remote) if self._remote else LocalAddress(self.transport, self._start_server())
        wait_for_restart = self.options.server_loss == "restart"
        snapshot_s = self.options.snapshot_s
        self._interrupted = interrupted
        self.client = CentralClient(self.transport, self.flat.parameter_size, address, wait_for_restart, snapshot_s)
        if not self.flat.vector.is_cpu:
            self._streams = Streams(self.flat.vector.device)
            self._streams.pin(self.client.buffer)
        initial_center = self._loaded.get("center", self.flat.vector)
        if "center" not in self._loaded and "updates" in self._loaded:  # they will be pushed
            initial_center = initial_center - self._loaded["updates"].to(initial_center.device)
        self.client.is_resumed = steps > 0
        self._joined = self.client.join(initial_center, self._loaded.get("version", 0), lambda: self._interrupted())
        was_restarted = self.me.generation > 0
        if was_restarted:
            previous_steps = [self.view.status(worker_id).step for worker_id in self.me.predecessors()]
            steps = max(self.client.before[0], *previous_steps)
        if self._joined:
            self.counter.loaded_job_step = self.counter.loaded_job_step or self.client.job_step
            self._enter(steps, steps == 0 or was_restarted)
            self._loaded = {}  # frees up to two model-sized vectors of device memory
        super().start(steps, interrupted)
        if self._joined:
            self.tracer.center(self.client.buffer, self.steps)
        return was_restarted and self._joined

    def _enter(self, steps: int, fresh: bool) -> None:
        """Copy the weights just fetched from the server into the model, if it has no usable weights yet (`fresh`)."""
        if fresh:
            self.flat.vector.copy_(self.client.buffer)

    def _replace_weights(self) -> RecoveryResult:
        """Recover from divergence by fetching the central weights, as a restarted worker does."""
        version = self.client.fetch() if self._joined else None
        if version is None:  # interrupted while the server was down
            return RecoveryResult.PENDING
        self._enter(self.steps, fresh=True)
        self.tracer.write_back("fetch", at=version)
        return RecoveryResult.DONE if self.flat.nonfinite() is None else RecoveryResult.IMPOSSIBLE

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        """Overwrite the central weights. As an update, the change would be added once for each worker."""
        changed = [index for index in loads if loads[index]]
        if not changed or not self._may_send() or (center := self.central()) is None:
            return []
        self.flat.check()
        for span in (self.flat.spans[index] for index in changed):
            center[span] = self.flat.vector[span]
        return [] if self.client.elastic(center, alpha=1.0) is None else changed

    def _may_send(self) -> bool:
        """Return False if the weights had diverged. The GPU sync is free, since a server request needs one anyway."""
        recoveries_before = self.guard.recovery.count
        return self.check_weights() and self.guard.recovery.count == recoveries_before

    def _start_server(self) -> Callable[[], bool]:
        """Start the server if this worker is responsible for it, and return a liveness check for the server."""
        job = self.job
        if job.supervised:
            launcher_pid = os.getppid()
            return lambda: os.getppid() == launcher_pid
        if job.workers == 1:
            server = Server(job.directory, folder=self.resumption.server_folder)
            thread = threading.Thread(target=server.run, name="gosgd-server", daemon=True)
            thread.start()

            def stop() -> None:
                server.end()
                thread.join()

            self._stop_server = stop
            return thread.is_alive
        if job.rank == 0:
            max_restarts = MAX_RESTARTS if self.options.server_loss == "restart" else 0
            return ServerProcess(
                job.directory, job.server, self.resumption.server_folder, max_restarts, job.hosts
            ).alive
        return lambda: not any(worker_id.rank == 0 and self.view.dead(worker_id) for worker_id in self.view.members())

    def central(self) -> Tensor | None:
        """Return a copy of the parameter server's flat weight vector, or None if it is unavailable."""
        if not self._joined:
            return None
        # A simulated worker may evaluate while it waits for a reply that is already in the buffer.
        reply = self.client.buffer.clone() if self.job.clock.simulated else None
        with show_progress("the central weights", self.flat.vector.nbytes, self._remote is not None):
            center = self.client.peek()
        center = None if center is None else center.clone()
        if reply is not None:
            self.client.buffer.copy_(reply)
        return center

    def stats(self) -> dict[str, float | None]:
        """Return the request count, the mean request latency and the number of updates to the central weights."""
        if not self._joined:
            return {}
        num_requests = self.client.requests
        return {
            "requests": num_requests,
            "answer_ms": 1e3 * self.client.waited_s / num_requests if num_requests else None,
            "center_version": self.client.exchanged_version,
            **super().stats(),
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the global step and, on the server's host, the central weights and their version."""
        if not self._joined:
            return self._loaded
        if self._remote:  # a checkpoint must not wait for a download
            self.client.refresh()
            return super().state_dict()
        center = self.central()
        state = super().state_dict()
        return state if center is None else {"center": center, "version": self.client.version, **state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`; call it before `start`."""
        if state.keys() - {"job_step", "updates", "updates_version"}:
            check_state(self, state, "center")
        self._loaded = state
        self.counter.loaded_job_step = state.get("job_step", 0)

    def evaluates(self) -> bool:
        """Return whether this worker evaluates. In a job on several hosts, only workers on the server's host can."""
        if self.job.hosts is None:
            return super().evaluates()
        return not self._remote and self.view.evaluates(self.me, among=self.job.local_ranks)

    def _total_steps(self, earlier: bool = False) -> int:
        return (self.client if self._remote and self._joined else self.view).total_steps(earlier)

    def _finish(self) -> None:
        """Hook that sends any pending updates to the server before this worker leaves."""

    def _leave(self, timeout_s: float) -> bool:
        """Leave the job. The last worker to leave loads the central weights into its model."""
        if not self._joined:
            return False
        with show_progress("the last updates", self.flat.vector.nbytes, self._remote is not None, sends=True):
            self._finish()
        if self.job.hosts is not None and self.job.rank == 0:
            self._wait_for_others(timeout_s)
        if self.client.leave() and (version := self.client.fetch()) is not None:
            self.flat.vector.copy_(self.client.buffer)
            self.tracer.write_back("fetch", at=version)
            return True
        self._disconnect()
        return False

    def _wait_for_others(self, timeout_s: float) -> None:
        """Make worker 0 leave last, since the final evaluation needs the weight snapshots collected on its host."""
        deadline = self.transport.deadline
        while self.client.leave(only_last=True) is False and not deadline.has_passed:
            if self._interrupted():
                deadline.limit(timeout_s)
            time.sleep(_POLL_INTERVAL_S)

    def _disconnect(self) -> None:
        if self._joined:
            self.client.close()
        self._joined = False
        self._stop_server()
