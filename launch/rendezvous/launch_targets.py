"""Dispatches a job to its launch mode: new local job, local join, elastic multi-host job, or torchrun.

Imports are lazy so that the fork server starts first and preloads `torch._dynamo` while the config is being validated.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gosgd.launch.errors import DONE
from gosgd.launch.process_setup import import_torch, signals_blocked
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.workers.worker_main import run_as_worker

if TYPE_CHECKING:
    from gosgd.launch.jobs.job_definition import JobDefinition


class LaunchTarget(NamedTuple):
    """Where to launch workers. The defaults start a new job on this host."""

    join_run_dir: str | None = None  # the run directory of a job on this host to add workers to
    address: Address | None = None  # the rendezvous address of an elastic job
    listens: bool = False  # `--listen`: start the job at `address` if it is not running yet
    torchrun: bool = False  # whether torchrun, or a launcher that sets the same variables, started this process


def launch(make_definition: Callable[[], JobDefinition], place: LaunchTarget) -> int:
    """Validate the job, run this launcher's workers, and return the exit code.

    Raises:
        UserError: the job cannot start.
        RunFailedError: the job failed.
    """
    if place.torchrun:
        run_as_worker(lambda: _launch_under_torchrun(make_definition), Path())
    import_torch()
    from gosgd.launch.supervisor.fork_server import ForkServer

    with ForkServer() as fork_server:
        from gosgd.launch.rendezvous import open_job
        from gosgd.launch.rendezvous.same_host import plan_on_this_host
        from gosgd.utils.installed_packages import warn_if_torch_is_untested

        warn_if_torch_is_untested()
        definition = make_definition()
        if place.address is not None:
            listen_or_join = open_job.listen if place.listens else open_job.join
            return listen_or_join(place.address, definition, fork_server)
        plan, membership = plan_on_this_host(definition, place.join_run_dir)
        if finished_message := plan.describe_if_finished():
            plan.complete_results()  # in case the job was preempted just after its workers had ended
            print(finished_message)
            return DONE
        return definition.supervise(plan, fork_server, membership)


def _launch_under_torchrun(make_definition: Callable[[], JobDefinition]) -> int:
    with signals_blocked():
        import_torch()
        from gosgd.launch.rendezvous.torchrun_handshake import run_torchrun_process

        definition = make_definition()
    return run_torchrun_process(definition)
