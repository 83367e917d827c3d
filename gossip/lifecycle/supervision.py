"""What a launcher does differently for each kind of method: further processes, restarts, and joining.

A launcher calls the operations of `method.supervision(...)` and never asks which method it runs. The counterpart for
trainers is in coordination.py.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass
from enum import Enum, auto
from typing import ClassVar, Literal

import torch

from gosgd.configs.support.errors import UserError
from gosgd.gossip.central.server import Server
from gosgd.gossip.central.server_protocol import check_socket_path
from gosgd.gossip.job import Job
from gosgd.gossip.membership.job_directory import JobDirectory, root
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.transports.remote.nixl import check_installed


@dataclass(frozen=True)
class Failure:
    """The situation of a job in which processes have failed.

    Attributes:
        of_server: whether the server is one of these processes.
        others_run: whether a worker of this launcher is still running.
        job_is_ending: whether a worker has made all its steps.
        has_final_model: whether the job has written its final model.
    """

    of_server: bool
    others_run: bool
    job_is_ending: bool
    has_final_model: bool


class Reaction(Enum):
    """What a launcher does after a `Failure`."""

    RESTART = auto()
    """Restart the failed processes while the others go on."""
    RESTART_ALL = auto()
    """End all workers, and start them again from their newest common checkpoint."""
    CONTINUE = auto()
    """Let the others end the job. A failed worker is started again only if none of them writes the final model."""
    FINISH = auto()
    """End the remaining processes. The job has succeeded."""


class JobCannotContinueError(Exception):
    """A method has lost something without which its job has to end. The text says what the user can do."""


class Supervision:
    """Supervision of workers that train independent models. Each is restarted alone, from its own checkpoint.

    Args:
        method: name of the method, for messages.
    """

    servers: ClassVar[int] = 0
    """Number of server processes that the launcher starts beside the workers."""
    rendezvous: ClassVar[Literal["static", "c10d"]] = "static"
    """Backend of torchrun's rendezvous. With `static` every host keeps its ranks; `c10d` restarts all hosts."""
    network: ClassVar[Literal["none", "sockets", "nixl", "process group"]] = "none"
    """What carries the weights between hosts."""
    survives_any_loss: ClassVar[bool] = False
    """Whether the remaining workers finish the job after the loss of any host, or of the launcher."""

    def __init__(self, method: str) -> None:
        self.method = method

    # ---- before the start

    def check_host(self) -> None:
        """Check that the processes of the method can run on this host.

        Raises:
            UserError: they cannot.
        """

    def check_network(self) -> None:
        """Check that this host can exchange weights with others.

        Raises:
            UserError: it cannot.
        """

    def check_joining(self) -> None:
        """Check that another launcher can add workers to a running job.

        Raises:
            UserError: it cannot.
        """
        raise self._cannot_join("workers do not exchange while they train")

    def _cannot_join(self, reason: str) -> UserError:
        return UserError(
            f"--join: got a job with exchange.method {self.method}, whose {reason}; expected gosgd or async_diloco"
        )

    def check_unequal_speeds(self) -> None:
        """Check that some workers can make fewer steps than others.

        Raises:
            UserError: they cannot.
        """

    def members_on_first_host(self, here: int, workers: int) -> int:
        """Return the number of workers that have control words and memory on the host of worker 0.

        Args:
            here: workers that run on this host.
            workers: workers of the whole job.
        """
        return here

    def serve_in_this_process(self, directory: JobDirectory) -> None:
        """Run the servers of a job in threads, for a short job without restarts."""

    def join_group_of_shards(self, job: Job, device: torch.device) -> None:
        """Create the default process group for the processes of a sharded worker.

        The group has no processes of other workers, so that each worker can be restarted alone.
        """
        job.process_group(device, own_replica=True)

    # ---- during the job

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the steps that the weights of this host's workers contain together.

        A restarted worker repeats the steps since its checkpoint, so only the newest process of each rank counts.
        """
        return sum(view.status(member).step for member in view.members())

    def react(self, failure: Failure) -> Reaction:
        """Return the reaction to a failure.

        Raises:
            JobCannotContinueError: the job has to end.
        """
        return Reaction.RESTART

    def continue_without_founder(self, directory: JobDirectory, rank: int) -> bool:
        """Tell the workers not to wait for a founder that ended before it joined. Return whether they can go on."""
        directory.give_up(rank)
        return True

    def can_spare_a_worker(self) -> bool:
        """Return whether the other workers can complete the job if one refuses to start again."""
        return False

    def ends_with_final_model(self, complete: bool) -> bool:
        """Return whether workers that end in order write a final model.

        Args:
            complete: whether they have made all their steps.
        """
        return True


class RejoiningSupervision(Supervision):
    """Supervision of workers that get the weights of the job when they are restarted or added."""

    def check_joining(self) -> None:
        """Accept further workers."""

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the steps of all processes on this host, and this host's part of the steps of an earlier job."""
        made = view.total_steps()
        earlier = view.total_steps(earlier=True) - made
        return made + earlier * here // workers

    def can_spare_a_worker(self) -> bool:
        """Return True: the others make up for its steps."""
        return True


class GossipSupervision(RejoiningSupervision):
    """Supervision of gossip workers, none of which the job depends on."""

    network = "nixl"
    survives_any_loss = True

    def check_network(self) -> None:
        """Check that NIXL is installed."""
        check_installed()

    def react(self, failure: Failure) -> Reaction:
        """Restart the workers, unless the job is ending: they might find no peer that sends them weights."""
        if failure.job_is_ending and failure.others_run:
            return Reaction.CONTINUE
        return Reaction.RESTART


class ServerSupervision(RejoiningSupervision):
    """Supervision of workers and the server of their central variable.

    Args:
        restarts_server: whether a failed server is restarted. Otherwise the job ends with it.
    """

    servers = 1
    network = "sockets"

    def __init__(self, method: str, restarts_server: bool = True) -> None:
        super().__init__(method)
        self._restarts_server = restarts_server

    def check_host(self) -> None:
        """Check that the path of the server's socket is short enough."""
        check_socket_path(root())

    def check_joining(self) -> None:
        """Refuse further workers."""
        raise self._cannot_join("central variable ends with the launcher that started it")

    def members_on_first_host(self, here: int, workers: int) -> int:
        """Return `workers`: the server represents those of other hosts, and has a buffer for each."""
        return workers

    def serve_in_this_process(self, directory: JobDirectory) -> None:
        """Run the server in a thread, which ends when all workers have left."""
        threading.Thread(target=Server(directory).run, name="gosgd-server", daemon=True).start()

    def react(self, failure: Failure) -> Reaction:
        """Restart the processes. The workers wait while the server is restarted."""
        if failure.has_final_model:
            return Reaction.FINISH
        if failure.of_server and not self._restarts_server:
            raise JobCannotContinueError(
                f"a {self.method} job ends with its central variable (exchange.server_loss);"
                " continue with --resume auto"
            )
        return Reaction.RESTART

    def can_spare_a_worker(self) -> bool:
        """Return False: the server would wait for the worker."""
        return False


class CollectiveSupervision(Supervision):
    """Supervision of workers that make every step together, and can only continue together."""

    rendezvous = "c10d"
    network = "process group"

    def check_joining(self) -> None:
        """Refuse further workers."""
        raise self._cannot_join("workers step together")

    def check_unequal_speeds(self) -> None:
        """Refuse unequal numbers of steps."""
        raise UserError(f"--slow: got --methods {self.method}, expected methods that do not wait for slow workers")

    def join_group_of_shards(self, job: Job, device: torch.device) -> None:
        """Create the default process group with all processes of the job."""
        job.process_group(device)

    def react(self, failure: Failure) -> Reaction:
        """Restart all workers, unless the training is over."""
        return Reaction.FINISH if failure.has_final_model else Reaction.RESTART_ALL

    def continue_without_founder(self, directory: JobDirectory, rank: int) -> bool:
        """Return False: the others would wait for it forever."""
        return False

    def ends_with_final_model(self, complete: bool) -> bool:
        """Return `complete`. After a stop the workers only save their checkpoints."""
        return complete
