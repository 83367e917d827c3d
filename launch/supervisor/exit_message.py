"""Final message and exit code of `gosgd train`."""

import signal
from collections.abc import Sequence

from gosgd.launch.errors import DONE, RunFailedError, print_message
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.progress import format_summary

_PREEMPTION_SIGNALS = (signal.SIGTERM, signal.SIGUSR2)
"""Signals that schedulers send before preempting a job. The exit code is 0 if all workers saved a checkpoint."""


def describe_exit(code: int) -> str:
    return f"was killed by {signal.Signals(-code).name}" if code < 0 else f"failed with exit code {code}"


def describe_ranks(ranks: Sequence[int]) -> str:
    """Format ranks as `worker 0` or `workers 0, 1`."""
    noun = "workers" if len(ranks) > 1 else "worker"
    return f"{noun} {', '.join(map(str, ranks))}"


def report_interrupted_start(interrupted: int) -> int:
    """Report a signal that was received before the job was created. Returns the exit code."""
    print_message("interrupted before any worker was started")
    return _exit_code_for_signal(interrupted)


def _exit_code_for_signal(signum: int) -> int:
    return DONE if signum in _PREEMPTION_SIGNALS else 128 + signum


def report_job_end(
    plan: JobSpec, step: int, others: Sequence[int], interrupted: int, checkpoint_errors: Sequence[str]
) -> int:
    """Print how the job ended, and return the exit code.

    Args:
        step: step that all workers have reached.
        others: ranks that may still be training and were started by another launcher, e.g. on another host.
        interrupted: the signal that ended the job, or 0.
        checkpoint_errors: messages about processes that failed to save a checkpoint after the signal.

    Raises:
        RunFailedError: no worker has written the final model, or a signalled worker could not save.
    """
    directory = plan.directory
    summary = directory.read_summary()
    other_workers = f"{describe_ranks(others)} of another launcher"
    if interrupted:
        next_action = "continue with --resume auto"
        if others:  # they may have received the same signal
            next_action = f"{other_workers} may still be training, otherwise {next_action}"
        print_message(f"interrupted after step {step}; {next_action} (run directory {directory.path})")
        for reason in checkpoint_errors:
            print_message(reason)
        return 128 + interrupted if checkpoint_errors else _exit_code_for_signal(interrupted)
    if checkpoint_errors and (summary is None or summary["interrupted"]):
        for reason in checkpoint_errors:
            print_message(reason)
        raise RunFailedError(f"a signal has stopped the job, which could not save; see the logs in {directory.logs}")
    if summary is None and others:
        print(f"done; {other_workers} will write {directory.summary}")
        return DONE
    if summary is None:
        was_interrupted = not plan.method_traits.ends_with_final_model(complete=step >= plan.planned_steps())
    else:
        was_interrupted = summary["interrupted"]
    if was_interrupted:
        print_message(
            f"stopped after step {step} because a worker received a signal; continue with --resume auto (run directory"
            f" {directory.path})"
        )
        return DONE
    if summary is None:
        raise RunFailedError(
            f"all workers ended and none of them wrote {directory.summary}; check the logs in {directory.logs}, then"
            " continue with --resume auto"
        )
    plan.complete_results()
    print(format_summary(directory.read_summary() or summary, directory.path))
    return DONE
