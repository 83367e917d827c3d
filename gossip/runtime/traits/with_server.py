"""Traits of the parameter-server methods `downpour` and asynchronous `easgd`."""

import threading
from typing import Any, Self

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, root
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.parameter_server.server_protocol import check_socket_path
from gosgd.gossip.runtime.traits.base import Failure, JobCannotContinueError, Reaction, RejoiningTraits


class ParameterServerTraits(RejoiningTraits):
    """Traits of workers that exchange asynchronously with a parameter server."""

    servers = 1
    network = "sockets"
    restarts_server = True
    """Whether a failed server is restarted. Otherwise the job ends with it."""

    def for_job(self, method: str, options: Any) -> Self:
        traits = super().for_job(method, options)
        traits.restarts_server = options.server_loss == "restart"
        return traits

    def check_host(self) -> None:
        """Check that the parameter server's socket path fits the length limit of Unix sockets."""
        check_socket_path(root())

    def why_none_can_join(self) -> str | None:
        return "its parameter server stops with the launcher that started it"

    def members_on_first_host(self, here: int, workers: int) -> int:
        """Count all workers, because the parameter server also keeps a buffer for each remote worker."""
        return workers

    def serve_in_this_process(self, directory: ShmDirectory) -> None:
        """Run the server in a thread, which ends when all workers have left."""
        threading.Thread(target=Server(directory).run, name="gosgd-server", daemon=True).start()

    def react(self, failure: Failure) -> Reaction:
        """Restart the processes. The workers wait while the server is restarted."""
        if failure.has_final_model:
            return Reaction.FINISH
        if failure.first_host_is_lost:
            raise JobCannotContinueError("the host of the parameter server is lost; continue with --resume auto")
        if failure.of_server and not self.restarts_server:
            raise JobCannotContinueError(
                f"a {self.method} job stops when its parameter server fails (exchange.server_loss); continue with"
                " --resume auto"
            )
        return Reaction.RESTART

    def can_spare_a_worker(self) -> bool:
        """Return False, because the parameter server would wait for the missing worker."""
        return False
