"""Simulates the consensus error of methods and compares it with theory (`gosgd consensus`)."""

import argparse
import json
import resource
import sys
from pathlib import Path

from gosgd.gossip.analysis import expected_error
from gosgd.gossip.analysis.simulator import ConsensusSimConfig, compare
from gosgd.gossip.methods.matrix.options import MatrixConfig
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.experiments.consensus import live_workers
from gosgd.launch.experiments.consensus.cases import Case, build_cases
from gosgd.launch.experiments.consensus.curve import Curve, second_half_start
from gosgd.launch.experiments.consensus.results import convergence_warning, format_results, results_as_dict
from gosgd.launch.output import check_plot_file, check_writable, remove_on_write_error
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.utils.byte_sizes import size
from gosgd.utils.errors import UserError
from gosgd.utils.progress_bars import progress_bar
from gosgd.utils.usable_memory import available_memory

_MAX_MEASUREMENTS = 2000
"""Maximum number of steps at which the consensus error is computed, because that costs as much as the step itself."""
_MAX_COUNTS = {"workers": 10**6, "dim": 10**12, "steps": 10**8, "repeats": 10**6, "slow": 10**6}
_PRIMES = [2, 3, 5, 7, 11, 13]
_VARIANCE_RANGE = (1e-20, 1e20)


def run(args: argparse.Namespace) -> int:
    """Run the simulation, print the results, and write the JSON file and the plot if requested.

    Raises:
        UserError: an argument is wrong, a file cannot be written, or matplotlib is missing.
        RunFailedError: a worker process failed.
    """
    add_working_directory_to_path()
    settings = _config_from_args(args)
    _check_memory(settings, 1)  # building the methods takes long for many workers
    selected_cases = build_cases(args)
    if args.slow > 1:
        for case in selected_cases:
            if case.live:
                case.method_traits().check_unequal_speeds()
    if args.plot is not None:
        check_plot_file(Path(args.plot))
    if args.json not in (None, "-"):
        check_writable(Path(args.json))
    live_cases = [case for case in selected_cases if args.real or case.custom_code]
    if live_cases:
        live_workers.check_supported(
            live_cases, settings, "--real" if args.real else f"{live_cases[0].custom_code} needs real worker processes"
        )
    _check_memory(settings, len(selected_cases))
    for case in {case.method: case for case in selected_cases}.values():
        option_warnings = case.config.option_warnings() if isinstance(case.config, MatrixConfig) else []
        for warning in [*option_warnings, *case.config.warnings(settings.workers)]:
            print_message(f"warning: {warning}")
    simulated_curves = iter(_simulate([case for case in selected_cases if not case.custom_code], settings))
    measured_curves = live_workers.measure(live_cases, settings) if live_cases else []
    custom_code_curves = (curve for curve in measured_curves if curve.case.custom_code)
    curves = [next(custom_code_curves if case.custom_code else simulated_curves) for case in selected_cases]
    live_curves = measured_curves if args.real else []
    print(
        format_results(curves, live_curves, settings), file=sys.stderr if args.json == "-" else sys.stdout, flush=True
    )
    if convergence_message := convergence_warning(curves, settings):
        print_message(f"warning: {convergence_message}")
    if args.json is not None:
        json_text = json.dumps(results_as_dict(curves, live_curves, settings), allow_nan=False)
        if args.json == "-":
            print(json_text)
        else:
            with remove_on_write_error(Path(args.json)):
                Path(args.json).write_text(json_text + "\n")
    if args.plot is not None:
        from gosgd.launch.experiments.consensus.plot import draw

        with remove_on_write_error(Path(args.plot)):
            draw(Path(args.plot), curves, live_curves, settings)
    return DONE


def _config_from_args(args: argparse.Namespace) -> ConsensusSimConfig:
    for name, limit in _MAX_COUNTS.items():
        if not 1 <= (count := getattr(args, name)) <= limit:
            raise UserError(f"--{name}: got {count}, expected {'at least 1' if count < 1 else f'at most {limit:,}'}")
    if args.hosts is not None and (args.hosts < 1 or args.workers % args.hosts):
        raise UserError(f"--hosts: got {args.hosts}, expected a divisor of the {args.workers} workers; see --workers")
    if args.seed < 0:
        raise UserError(f"--seed: got {args.seed}, expected 0 or more")
    low, high = _VARIANCE_RANGE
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


def _check_memory(settings: ConsensusSimConfig, num_methods: int) -> None:
    # Count the float32 buffers for the random updates, the error measurement, and each method's weights and messages.
    required_bytes = 4 * settings.repeats * settings.workers * settings.dimension * (3 + 2 * num_methods)
    # The measured errors and the theoretical curve, which needs a few temporary copies, are float64.
    required_bytes += 16 * num_methods * settings.repeats * min(settings.steps, _MAX_MEASUREMENTS) + 32 * settings.steps
    ram_bytes = available_memory()
    if (ulimit := resource.getrlimit(resource.RLIMIT_AS)[0]) != resource.RLIM_INFINITY:
        ram_bytes = min(ram_bytes, ulimit)
    if required_bytes > 0.8 * ram_bytes:
        raise UserError(
            f"the simulation needs {size(required_bytes)} for {settings.repeats} repeats of {settings.workers} workers"
            f" with {settings.dimension} weights each, which is more than 80% of the available RAM ({size(ram_bytes)});"
            " lower --repeats or --dim, or else --workers or --steps"
        )


def _measurement_steps(selected_cases: list[Case], settings: ConsensusSimConfig) -> range:
    """Return evenly spaced steps at which to measure the error, avoiding aliasing with periodic communication."""
    stride = settings.steps // _MAX_MEASUREMENTS + 1
    periods = [settings.workers, *(round(1 / case.rho) for case in selected_cases if case.rho)]
    while stride > 1 and (
        any(stride % prime == 0 for prime in _PRIMES if prime < stride)
        or any(period % stride == 0 for period in periods)
    ):
        stride += 1
    return range(settings.steps, 0, -stride)[::-1]


def _simulate(selected_cases: list[Case], settings: ConsensusSimConfig) -> list[Curve]:
    if not selected_cases:
        return []
    measurement_steps = _measurement_steps(selected_cases, settings)
    with progress_bar("simulating", settings.steps, " steps") as bar:
        results = compare([case.config for case in selected_cases], settings, measurement_steps, bar.update)
    curves = []
    for case, result in zip(selected_cases, results, strict=True):
        theory = None
        if settings.slow == 1:
            theory = expected_error.expected_error_curve(
                case.config, settings.workers, settings.dimension, settings.steps, settings.clock, settings.variance
            )
            theory = None if theory is None else theory[result.steps - 1]
        level, level_sem = result.level(second_half_start(settings))
        curves.append(
            Curve(
                case, result.steps, result.mean, result.sem, theory, level, level_sem, result.messages, result.effective
            )
        )
    return curves
