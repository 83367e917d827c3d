"""Results of `gosgd consensus` as a table and as JSON."""

from typing import Any

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.gossip.methods.gosgd.automatic_rate import AUTO
from gosgd.launch.experiments.consensus.cases import Case
from gosgd.launch.experiments.consensus.convergence import has_converged
from gosgd.launch.experiments.consensus.curve import Curve, second_half_start
from gosgd.launch.output import table


def describe_experiment(settings: ConsensusSimConfig) -> str:
    """Return a title such as `consensus error of 8 workers, one of them 5 times slower`."""
    text = f"consensus error of {settings.workers} workers"
    if settings.slow > 1:
        text += f", one of them {settings.slow} times slower"
    if settings.delivery == "queued":
        text += ", with messages merged at the next step"
    return text


def convergence_warning(curves: list[Curve], settings: ConsensusSimConfig) -> str | None:
    """Return a warning that lists the methods whose error has not converged, except those that never communicate."""
    unconverged_cases = [
        curve.case for curve in curves if curve.reported_messages != 0 and not has_converged(curve, settings)
    ]
    if not unconverged_cases:
        return None
    names = [f"{case.method} (rho {_format_rate(case)})" if case.rho else case.method for case in unconverged_cases]
    return (
        f"the level has not converged in {settings.steps:,} steps for {', '.join(names)}; try --steps"
        f" {5 * settings.steps}, with a smaller --dim to save time"
    )


def results_as_dict(curves: list[Curve], live_curves: list[Curve], settings: ConsensusSimConfig) -> dict[str, Any]:
    return {
        "runs": [
            _curve_as_dict(curve, settings, 1 if curve.case.custom_code else settings.repeats) for curve in curves
        ],
        **({"live": [_curve_as_dict(curve, settings, 1) for curve in live_curves]} if live_curves else {}),
    }


def _curve_as_dict(curve: Curve, settings: ConsensusSimConfig, repeats: int) -> dict[str, Any]:
    return {
        "method": curve.case.method,
        "rho": curve.case.rho,
        "assumption": curve.case.config.assumption(),
        "note": curve.case.note(),
        "workers": settings.workers,
        "dim": settings.dimension,
        "clock": settings.clock,
        "delivery": settings.delivery,
        "variance": settings.variance,
        "repeats": repeats,
        "slow": settings.slow,
        "messages": curve.reported_messages,
        "messages_between_hosts": curve.case.between_hosts,
        "sent": curve.messages,
        "effective_workers": curve.effective,
        "level": curve.level,
        "converged": has_converged(curve, settings),
        "level_sem": curve.level_sem,
        "steps": curve.steps.tolist(),
        "mean": curve.mean.tolist(),
        "sem": [None] * len(curve.steps) if curve.sem is None else curve.sem.tolist(),
        "theory": None if curve.theory is None else curve.theory.tolist(),
    }


def _format_rate(case: Case) -> str:
    if case.rho is None:
        return ""
    return AUTO if case.config.assumption() else f"{case.rho:g}"


def _format_significant(value: float, digits: int = 4) -> str:
    """Round to significant digits, and write 100 instead of 1e+02."""
    return format(float(f"{value:.{digits}g}"), "g")


def format_results(curves: list[Curve], live_curves: list[Curve], settings: ConsensusSimConfig) -> str:
    """Format the results as a table. Errors are normalized by the parameter count and the update variance."""
    scale = settings.dimension * settings.variance
    live_by_case = {id(curve.case): curve for curve in live_curves}
    has_hosts = any(curve.case.between_hosts is not None for curve in curves)
    header = [
        "method",
        "rho",
        "messages",
        *(["between hosts"] if has_hosts else []),
        "level",
        "+-",
        "theory",
        "effective workers",
    ]
    rows = [[*header, *(["live level", "messages", "effective workers"] if live_curves else [])]]
    for curve in curves:
        second_half = curve.steps >= second_half_start(settings)
        remote = "-" if curve.case.between_hosts is None else f"{curve.case.between_hosts:.4g}"
        rows.append(
            [
                curve.case.method,
                _format_rate(curve.case),
                "-" if curve.reported_messages is None else f"{curve.reported_messages:.4g}",
                *([remote] if has_hosts else []),
                _format_significant(curve.level / scale),
                "" if curve.level_sem is None else _format_significant(curve.level_sem / scale, 2),
                "-" if curve.theory is None else _format_significant(curve.theory[second_half].mean() / scale),
                f"{curve.effective:.2f}",
            ]
        )
        if live_curves:
            live_curve = live_by_case[id(curve.case)]
            messages_cell = "-" if live_curve.messages is None else f"{live_curve.messages:.4g}"
            rows[-1] += [_format_significant(live_curve.level / scale), messages_cell, f"{live_curve.effective:.2f}"]
    row_suffixes = ["", *("" if has_converged(curve, settings) else "  not converged" for curve in curves)]
    step_unit = "steps per worker" if settings.clock == "round" else "steps of one random worker each"
    num_runs = 1 if all(curve.case.custom_code for curve in curves) else settings.repeats
    lines = [
        describe_experiment(settings),
        f"{settings.dimension:,} parameters, random updates of variance {settings.variance:g}, {settings.steps:,}"
        f" {step_unit}, {'one run' if num_runs == 1 else f'mean of {num_runs} runs'}",
        "",
        *(line + suffix for line, suffix in zip(table(rows).splitlines(), row_suffixes, strict=True)),
        "",
        f"level: mean error from step {second_half_start(settings):,} on, divided by parameters x variance",
        "messages: model copies sent per worker and step, "
        + ("of which some go between hosts" if has_hosts else "also within a host; --hosts tells them apart"),
    ]
    assumptions = {(curve.case.method, curve.case.config.assumption()) for curve in curves}
    assumptions |= {(curve.case.method, curve.case.note()) for curve in curves}
    lines += [f"{method}: {assumption}" for method, assumption in sorted(assumptions) if assumption]
    if live_curves:
        lines.append(f"live: one run on {settings.workers} real worker processes")
    notes = {curve.case.method: curve.case.config.live_difference for curve in live_curves}
    lines += [f"{method}: {note}" for method, note in notes.items() if note]
    return "\n".join(lines)
