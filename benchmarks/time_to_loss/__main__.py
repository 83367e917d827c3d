"""Seconds until the consensus model of four workers has the held-out loss that DDP has at its end.

A small GPT is trained with DDP, PeriodicModelAverager, torchft's DiLoCo and gosgd, each at its best settings. A sleep
pads each step to the duration of a device. docs/time_to_loss.md describes the method.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
from pathlib import Path
from typing import Any

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.command_line import COUNT
from benchmarks.time_to_loss import language_model, plot, results, tables
from benchmarks.time_to_loss.engines import why_no_torchft
from benchmarks.time_to_loss.processes import link_mbits_per_s
from benchmarks.time_to_loss.results import Selection
from benchmarks.time_to_loss.saved_runs import SavedRuns
from benchmarks.time_to_loss.search import Plan, Search
from benchmarks.time_to_loss.trial import ENGINES, SCENARIOS, WORKERS, Task
from gosgd import GoSGD
from gosgd.configs.support.errors import UserError
from gosgd.launch.argument_parser import Parser
from gosgd.launch.output import load_pyplot

# torchft 0.2.0 imports a class that later versions of opentelemetry-sdk do not have.
_INSTALL_TORCHFT = "pip install torchft==0.2.0 'opentelemetry-sdk==1.39.*'"
_QUICK = {
    "layers": 1,
    "width": 16,
    "context": 8,
    "batch": 4,
    "warmup": 2,
    "test_tokens": 256,
    "steps": 12,
    "step_ms": 20.0,
    "lrs": "0.008",
    "periods": "4",
    "rates": "1",
    "link_rates": "1",
    "seeds": "0",
    "attempts": 1,
    "longest": 1.5,
}


def _numbers(text: str) -> str:
    for one in text.split(","):
        command_line.above_zero(one)
    return text


def _rates(text: str) -> str:
    for one in text.split(","):
        if one != "auto":
            command_line.above_zero(one)
    return text


def _options(text: str) -> dict[str, Any]:
    try:
        return dict(json.loads(text).items())
    except (ValueError, AttributeError):
        raise argparse.ArgumentTypeError(f'got {text!r}, expected JSON such as {{"peers": "ring"}}') from None


def _parser() -> Parser:
    parser = command_line.parser("time_to_loss", __doc__)
    add = parser.add_argument
    output = command_line.output
    add("--results", type=output, metavar="FILE.jsonl", help="save each run, so that the benchmark can continue")
    add("--plot", type=output, metavar="FILE.png", help="plot the loss over time")
    add("--page", action="store_true", help="write the tables into docs/time_to_loss.md; needs --json")
    add(
        "--phase",
        choices=["tune", "measure", "report"],
        default="measure",
        help="tune: only the unpadded runs, for which the machine may be busy; report: no runs",
    )
    add("--scenarios", type=command_line.some_of(SCENARIOS), default=",".join(SCENARIOS), help="scenarios to run")
    add("--engines", type=command_line.some_of(ENGINES), default=",".join(ENGINES), help="engines to run")
    add("--seeds", type=command_line.wholes(0), default="0,1,2", help="settings are always tuned with seed 0")

    add("--text", metavar="FILE", help="by default the source files of Python's standard library")
    add("--optimizer", choices=["muon", "adamw"], default="muon")
    add("--layers", type=COUNT, default=2)
    add("--width", type=COUNT, default=64)
    add("--context", type=COUNT, default=32, help="bytes in a sequence")
    add("--batch", type=COUNT, default=8, help="sequences in a step of one worker")
    add("--warmup", type=command_line.whole(0), default=12, help="steps of the warm-up")
    add("--test-tokens", type=COUNT, default=8192, help="held-out bytes")
    add("--steps", type=command_line.whole(10), default=120, help="steps of DDP")
    add("--step-ms", type=command_line.above_zero, default=110.0, help="duration to which a step is padded")

    add("--lrs", type=_numbers, default="0.002,0.004,0.008,0.016,0.032,0.064,0.128", help="learning rates")
    add("--periods", type=command_line.wholes(1), default="2,8,20", help="of PeriodicModelAverager and DiLoCo")
    add("--rates", type=_rates, default="auto,0.5,1,3", help="rho on one host; the first is used for tuning")
    add("--link-rates", type=_rates, default="auto,0.25,0.5,1", help="rho on two hosts")
    add("--wire-dtype", default="int8", help="of gosgd on two hosts")
    add("--gosgd-options", type=_options, default={}, metavar="JSON", help="further options of gosgd.attach")
    add("--longest", type=command_line.above_zero, default=4.0, help="longest schedule, in multiples of --steps")
    add("--attempts", type=COUNT, default=4, help="most lengths of the schedule that are tried for one result")
    return parser


def _plan(given: argparse.Namespace) -> Plan:
    def rates(text: str) -> list[float | str]:
        return [one if one == "auto" else float(one) for one in text.split(",")]

    return Plan(
        task=Task(**{field.name: getattr(given, field.name) for field in dataclasses.fields(Task)}),
        steps=given.steps,
        step_ms=given.step_ms,
        lrs=sorted(float(one) for one in given.lrs.split(",")),
        periods=[int(one) for one in given.periods.split(",")],
        rates=rates(given.rates),
        link_rates=rates(given.link_rates),
        wire_dtype=given.wire_dtype,
        gosgd_options=given.gosgd_options,
        longest=given.longest,
        attempts=given.attempts,
    )


def _check(given: argparse.Namespace, plan: Plan, selection: Selection) -> None:
    """Raise a `UserError` now for everything that would fail after minutes of measurement."""
    if given.page and given.json is None:
        raise UserError("got --page without --json, expected both: the tables of the page are those of that file")
    if given.plot is not None:
        load_pyplot("--plot")
    language_model.build_model(plan.task, 0)
    if given.phase == "report":
        return
    language_model.load_data(plan.task)
    if "diloco" in selection.engines and (why := why_no_torchft()):
        raise UserError(f"diloco needs torchft: {why}\nrun {_INSTALL_TORCHFT}, or use --engines ddp,averager,gosgd")
    if given.phase == "tune":
        return
    if "slow_link" in selection.scenarios and (why := network_namespaces.why_none()):
        raise UserError(f"{why}; use --scenarios unequal,equal,killed")
    if "gosgd" in selection.engines:
        for scenario in selection.scenarios:
            for rho in plan.rates_in(scenario):
                GoSGD.Options.of(**plan.options_in(scenario, rho)).check(WORKERS)


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = _parser()
    given, machine = command_line.begin(parser, arguments, **_QUICK)
    plan = _plan(given)
    seeds = [int(seed) for seed in given.seeds.split(",")]
    selection = Selection(given.scenarios.split(","), given.engines.split(","), seeds)
    with command_line.mistakes(parser):
        _check(given, plan, selection)
        runs = SavedRuns(given.results)
    search = Search(plan, runs)

    if given.phase != "report":
        runs.runs_unpadded = True
        results.tune(search, runs, selection)
    if given.phase == "tune":
        return
    if given.phase == "measure":
        runs.runs_padded = True
        results.measure(search, runs, selection)
    runs.runs_unpadded = False
    runs.runs_padded = False

    rows = results.collect(search, seeds)
    if not rows:
        parser.error("found no measured run with these options; give those of the measurement, and its --results")
    tables.show(rows)
    parameters = language_model.count_parameters(plan.task)
    sizes = {"parameters": parameters, "link_mbits_per_s": link_mbits_per_s(parameters, plan.step_ms)}
    text = None if given.text is None else "/".join(Path(given.text).parts[-2:])
    report.finish(given, machine, {"text": text} | sizes | {"rows": rows, "final_losses": runs.final_losses(plan.task)})
    if given.plot is not None:
        plot.draw(rows, given.plot)
    if given.page:
        document = json.loads(Path(given.json).read_text())
        tables.PAGE.write_text(tables.filled(tables.PAGE.read_text(), document))


if __name__ == "__main__":
    report.run(main)
