"""Simulates the consensus error of methods and compares it with theory (`gosgd consensus`)."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from gosgd.gossip.analysis import expected_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, compare
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.launch.consensus import live_workers
from gosgd.launch.consensus.cases import Case, cases
from gosgd.launch.consensus.curve import Curve, since
from gosgd.launch.consensus.results import convergence_warning, document, report
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_plot_file, check_writable, complete_or_removed
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError
from gosgd.utils.usable_memory import available_memory

_POINTS = 2000
"""Measuring the error costs as much as simulating a round, so long runs are subsampled to this many points."""
_PRIMES = [2, 3, 5, 7, 11, 13]
_VARIANCES = (1e-20, 1e20)


def run(given: argparse.Namespace) -> int:
    """Run the simulation, print the results, and write the JSON file and the plot if requested.

    Raises:
        UserError: an argument is wrong, a file cannot be written, or matplotlib is missing.
        RunFailedError: a worker process failed.
    """
    add_working_directory_to_path()
    settings = _settings(given)
    selected_cases = cases(given)
    if given.slow > 1:
        for case in selected_cases:
            if case.live:
                case.method_traits().check_unequal_speeds()
    if given.plot is not None:
        check_plot_file(Path(given.plot))
    if given.json not in (None, "-"):
        check_writable(Path(given.json))
    live_cases = [case for case in selected_cases if given.real or case.code]
    if live_cases:
        live_workers.check(
            live_cases, settings, "--real" if given.real else f"{live_cases[0].code} needs real worker processes"
        )
    _check_memory(settings, len(selected_cases))
    for case in {case.method: case for case in selected_cases}.values():
        option_warnings = case.config.option_warnings() if isinstance(case.config, MatrixConfig) else []
        for warning in [*option_warnings, *case.config.warnings(settings.workers)]:
            print_message(f"warning: {warning}")
    simulated = iter(_simulated([case for case in selected_cases if not case.code], settings))
    measured = live_workers.measure(live_cases, settings) if live_cases else []
    custom_code_curves = (curve for curve in measured if curve.case.code)
    curves = [next(custom_code_curves if case.code else simulated) for case in selected_cases]
    live = measured if given.real else []
    print(report(curves, live, settings), file=sys.stderr if given.json == "-" else sys.stdout, flush=True)
    if unconverged := convergence_warning(curves, settings):
        print_message(f"warning: {unconverged}")
    if given.json is not None:
        text = json.dumps(document(curves, live, settings), allow_nan=False)
        if given.json == "-":
            print(text)
        else:
            with complete_or_removed(Path(given.json)):
                Path(given.json).write_text(text + "\n")
    if given.plot is not None:
        from gosgd.launch.consensus.plot import draw

        with complete_or_removed(Path(given.plot)):
            draw(Path(given.plot), curves, live, settings)
    return DONE


def _settings(args: argparse.Namespace) -> ConsensusSimConfig:
    for name in ("workers", "dim", "steps", "repeats", "slow"):
        if getattr(args, name) < 1:
            raise UserError(f"--{name}: got {getattr(args, name)}, expected at least 1")
    if args.seed < 0:
        raise UserError(f"--seed: got {args.seed}, expected 0 or more")
    low, high = _VARIANCES
    if not low <= args.variance <= high:
        raise UserError(f"--variance: got {args.variance:g}, expected {low:g} to {high:g}")
    return ConsensusSimConfig(
        args.workers,
        args.dim,
        args.steps,
        clock=args.clock,
        delivery=args.delivery,
        variance=args.variance,
        repeats=args.repeats,
        seed=args.seed,
        slow=args.slow,
    )


def _check_memory(settings: ConsensusSimConfig, methods: int) -> None:
    # Count the float32 buffers for the random updates, the error measurement, and each method's weights and messages.
    needed = 4 * settings.repeats * settings.workers * settings.dimension * (3 + 2 * methods)
    ram_size = available_memory()
    if needed > 0.8 * ram_size:
        raise UserError(
            f"the simulation needs {size(needed)} for {settings.repeats} repeats of {settings.workers} workers with"
            f" {settings.dimension} weights each, which is more than 80% of the available RAM ({size(ram_size)}); lower"
            " --repeats or --dim"
        )


def _measured(selected_cases: list[Case], settings: ConsensusSimConfig) -> range:
    """Return the steps at which to measure. To avoid aliasing, the stride divides no method's communication period."""
    stride = settings.steps // _POINTS + 1
    periods = [settings.workers, *(round(1 / case.rho) for case in selected_cases if case.rho)]
    while stride > 1 and (
        any(stride % prime == 0 for prime in _PRIMES if prime < stride)
        or any(period % stride == 0 for period in periods)
    ):
        stride += 1
    return range(settings.steps, 0, -stride)[::-1]


def _simulated(selected_cases: list[Case], settings: ConsensusSimConfig) -> list[Curve]:
    if not selected_cases:
        return []
    measurement_steps = _measured(selected_cases, settings)
    results = compare([case.config for case in selected_cases], settings, measurement_steps)
    curves = []
    for case, result in zip(selected_cases, results, strict=True):
        exact = None
        if settings.slow == 1:
            exact = expected_error.expected(
                case.config, settings.workers, settings.dimension, settings.steps, settings.clock, settings.variance
            )
            exact = None if exact is None else exact[result.steps - 1]
        level, level_sem = result.level(since(settings))
        curves.append(
            Curve(
                case, result.steps, result.mean, result.sem, exact, level, level_sem, result.messages, result.effective
            )
        )
    return curves
