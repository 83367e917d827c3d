"""Accepts torchrun's options, so that `gosgd run` is a drop-in replacement for `torchrun`.

On a single node they are translated to gosgd options. A multi-node command runs as `torchrun ... -m gosgd run ...`.
"""

import argparse
import math
import os
import re
import shutil
from argparse import ArgumentParser, Namespace
from collections.abc import Sequence
from pathlib import Path

from gosgd.launch.errors import DONE, FAILED, RunFailedError, print_message
from gosgd.launch.process_setup import is_child_of_torchrun
from gosgd.utils.errors import UserError

_TRANSLATED_OPTIONS = ("nproc_per_node", "max_restarts", "shutdown_timeout", "module", "no_python", "run_path")
"""torchrun options that are translated to their gosgd equivalents."""
_NODE_OPTIONS = ("nnodes", "standalone", "master_addr", "master_port", "role")
"""Options that are forwarded to torchrun if torchrun is used, and handled by gosgd otherwise."""
_OPTIONS_NEEDING_TORCHRUN = ("numa_binding", "virtual_local_rank")
"""Options that only torchrun implements, so the job must start under torchrun even on a single node."""
_TORCHRUN_AGENT_OPTIONS = (
    "node_rank",
    "rdzv_backend",
    "rdzv_endpoint",
    "rdzv_id",
    "rdzv_conf",
    "local_addr",
    "monitor_interval",
    "event_log_handler",
    "signals_to_handle",
    "exit_barrier_timeout",
)
_LOGGING_OPTIONS = (
    "log_dir",
    "redirects",
    "tee",
    "local_ranks_filter",
    "duplicate_stdout_filters",
    "duplicate_stderr_filters",
    "logs_specs",
    "log_line_prefix_template",
)
_IGNORED_OPTIONS = (*_LOGGING_OPTIONS, "start_method", "print_completion")
_FORWARDED_OPTIONS = (*_NODE_OPTIONS, *_OPTIONS_NEEDING_TORCHRUN, *_TORCHRUN_AGENT_OPTIONS)
_ALL_OPTIONS = (*_TRANSLATED_OPTIONS, *_FORWARDED_OPTIONS, *_IGNORED_OPTIONS)
_BOOLEAN_OPTIONS = ("standalone", "module", "no_python", "run_path", "virtual_local_rank")
_ALIASES = {"redirects": ["-r"], "tee": ["-t"], "nnodes": ["--nnode"], "nproc_per_node": ["--nproc"]}
"""torchrun's short flags and commonly used abbreviations."""
_ENV_VAR_BY_OPTION = {"master_addr": "MASTER_ADDR", "master_port": "MASTER_PORT", "role": "ROLE_NAME"}
_EXIT_MARGIN_S = 5
"""Seconds added to the workers' shutdown timeout, so that torchrun does not kill gosgd while it is still exiting."""


def add_torchrun_options(parser: ArgumentParser) -> None:
    """Add torchrun's options, spelled with both dashes and underscores. `--help` summarizes them in one line."""
    group = parser.add_argument_group(
        "options of torchrun", "--nproc-per-node, --standalone, --nnodes, --node-rank, --rdzv-endpoint and all others"
    )
    for name in _ALL_OPTIONS:
        spellings = dict.fromkeys([_to_flag(name), f"--{name}", *_ALIASES.get(name, [])])
        if name in _BOOLEAN_OPTIONS:
            group.add_argument(*spellings, action="store_const", const="1", help=argparse.SUPPRESS)
        else:
            group.add_argument(*spellings, help=argparse.SUPPRESS)


def _to_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


class TorchrunOptions:
    """The torchrun options given on the command line or in environment variables such as PET_NNODES.

    Raises:
        UserError: a value is invalid, or the options conflict with each other, `--listen` or `--join`.
    """

    def __init__(self, args: Namespace) -> None:
        self._values: dict[str, str] = {
            name: value for name in _ALL_OPTIONS if (value := getattr(args, name)) is not None
        }
        joins_or_listens = args.join is not None or args.listen is not None
        if is_child_of_torchrun():
            for name in self._values.keys() - {"module"}:
                raise UserError(f"{_to_flag(name)} is an option of torchrun; move it before `-m gosgd`")
        elif not joins_or_listens and args.workers is None:  # explicit gosgd options disable torchrun's PET_* variables
            self._values = _options_from_env() | self._values
        is_multi_node = self._max_nodes() > 1
        self.need_torchrun = is_multi_node or any(name in self._values for name in _OPTIONS_NEEDING_TORCHRUN)
        if is_multi_node and "standalone" in self._values:
            raise UserError(
                f"--standalone runs on one node, but got --nnodes {self._values['nnodes']}; remove one of the two"
                " options"
            )
        if self.need_torchrun and joins_or_listens:
            name = (
                "nnodes" if is_multi_node else next(name for name in _OPTIONS_NEEDING_TORCHRUN if name in self._values)
            )
            raise UserError(
                f"{_to_flag(name)} cannot be combined with --listen or --join; use either torchrun's options or gosgd's"
                " to connect the hosts"
            )
        self._get_int_option("master_port", max_value=65535)
        if self._get_int_option("node_rank") and not is_multi_node:
            raise UserError(
                f"got --node-rank {self._values['node_rank']} with one node, expected 0; for a multi-node job, add"
                " --nnodes N"
            )

    def _max_nodes(self) -> int:
        text = self._values.get("nnodes", "1")
        node_counts = [int(count) for count in text.split(":")] if re.fullmatch(r"\d+(:\d+)?", text) else [0]
        if not 1 <= node_counts[0] <= node_counts[-1]:
            raise UserError(f"--nnodes: got {text!r}, expected a number of 1 or more, or MIN:MAX")
        return node_counts[-1]

    def _get_int_option(self, name: str, max_value: float = math.inf) -> int | None:
        text = self._values.get(name)
        if text is not None and not (text.isdecimal() and int(text) <= max_value):
            expected = "of 0 or more" if max_value == math.inf else f"from 0 to {max_value}"
            raise UserError(f"{_to_flag(name)}: got {text!r}, expected a whole number {expected}")
        return None if text is None else int(text)

    def apply_to_args(self, args: Namespace) -> None:
        """Set the equivalent gosgd options in the parsed arguments, and report torchrun options that are ignored."""
        values = self._values
        if "nproc_per_node" in values:
            if args.workers is not None:
                raise UserError(
                    "got --nproc-per-node with --workers, expected one of them: both set the number of workers"
                )
            args.workers = _workers_per_node(values["nproc_per_node"], args.group_size or 1)
        elif values.keys() - {"module"} and args.workers is None and args.join is None:
            args.workers = 1  # torchrun's default
        if (restarts := self._get_int_option("max_restarts")) is not None:
            args.restarts = restarts
        if (timeout_s := self._get_int_option("shutdown_timeout")) is not None:
            args.grace = float(timeout_s)
        args.is_module = args.is_module or "module" in values
        if "no_python" in values and "run_path" not in values and args.script:
            args.script[0] = _find_python_script(args.script[0])
        ignored_options = _IGNORED_OPTIONS if self.need_torchrun else (*_TORCHRUN_AGENT_OPTIONS, *_IGNORED_OPTIONS)
        if names := [name for name in ignored_options if name in values]:
            logs_hint = (
                "; the logs of all workers are in the run directory" if set(names) & set(_LOGGING_OPTIONS) else ""
            )
            print_message(f"these torchrun options have no effect here: {', '.join(map(_to_flag, names))}{logs_hint}")

    def script_env(self) -> dict[str, str]:
        """Return MASTER_ADDR, MASTER_PORT and ROLE_NAME, if given. Port 0 means any free port, so it is omitted."""
        env = {variable: self._values.get(name) for name, variable in _ENV_VAR_BY_OPTION.items()}
        return {name: value for name, value in env.items() if value and (name, value) != ("MASTER_PORT", "0")}

    def start_torchrun(self, workers: int, grace_s: float, command: Sequence[str]) -> int:
        """Run torchrun in this process, with `gosgd COMMAND` in each of its children. Return the exit code.

        Raises:
            UserError: torchrun rejects an option.
            RunFailedError: the rendezvous failed.
        """
        from torch.distributed import DistError, run
        from torch.distributed.elastic.multiprocessing import SignalException
        from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
        from torch.distributed.elastic.rendezvous import RendezvousError

        from gosgd.launch.rendezvous.missing_nodes import report_missing_nodes

        argv = [f"--nproc-per-node={workers}"]
        for name, value in self._values.items():
            if name in (*_FORWARDED_OPTIONS, "max_restarts"):
                argv.append(_to_flag(name) if name in _BOOLEAN_OPTIONS else f"{_to_flag(name)}={value}")
        for name in ("no_python", "run_path", "shutdown_timeout", *_IGNORED_OPTIONS):
            os.environ.pop(f"PET_{name.upper()}", None)  # otherwise torchrun would read the option from this variable
        os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(math.ceil(grace_s) + _EXIT_MARGIN_S))
        try:
            torchrun_args = run.parse_args([*argv, "-m", "gosgd", *command])  # type: ignore[no-untyped-call]
            with report_missing_nodes(torchrun_args):
                run.run(torchrun_args)  # type: ignore[no-untyped-call]
        except ChildFailedError as error:  # the child process has already printed its error
            return max(FAILED, *(failure.exitcode for failure in error.failures.values()))
        except SignalException as error:
            return 128 + int(error.sigval)
        except ValueError as error:
            raise UserError(f"torchrun: {error}") from None
        except (DistError, RendezvousError) as error:
            reason = str(error.__cause__ or error).partition("\n")[0] or type(error).__name__
            raise RunFailedError(f"torchrun could not connect the nodes: {reason}") from None
        return DONE


def _options_from_env() -> dict[str, str]:
    values = {name: os.environ.get(f"PET_{name.upper()}", "") for name in _ALL_OPTIONS}
    return {name: value for name, value in values.items() if value and not (name in _BOOLEAN_OPTIONS and value == "0")}


def _workers_per_node(nproc_per_node: str, group_size: int) -> int:
    """Convert `--nproc-per-node` to the number of workers, where each worker consists of `group_size` processes."""
    if nproc_per_node.isdecimal():
        num_processes = int(nproc_per_node)
    else:
        from torch.distributed.run import determine_local_world_size

        try:
            num_processes = determine_local_world_size(nproc_per_node)
        except ValueError:
            expected = "a number, auto or cpu; gpu and xpu need such a device on this host"
            raise UserError(f"--nproc-per-node: got {nproc_per_node!r}, expected {expected}") from None
    if num_processes < 1 or num_processes % group_size:
        expected = "1 or more" if num_processes < 1 else f"a multiple of --group-size {group_size}"
        raise UserError(f"--nproc-per-node: got {num_processes}, expected {expected}")
    return num_processes // group_size


def _find_python_script(command: str) -> str:
    """Return the path of an executable Python script on PATH, such as a console script installed by pip."""
    if path := shutil.which(command):
        with Path(path).open("rb") as file:
            if re.match(rb"#!.*python", file.readline(4096)):
                return path
    raise UserError(
        f"--no-python: got {command}, expected an executable Python script, because gosgd cannot launch other"
        " programs; if this is a wrapper, run it directly and let it call `gosgd run SCRIPT`"
    )
