"""CPU time of a simulated GoSGD job, relative to the same workers without messages.

Both jobs are a case of the language-model study, and run one after the other. The time is that of all processes of
`gosgd train`, from their start to their exit. A job of one step measures the start-up, which flatters a short run.
"""

import resource
import tempfile
from pathlib import Path

from benchmarks.common import command_line, report, train_command
from benchmarks.study import comparisons
from gosgd.configs import load
from gosgd.trainers.config import RunConfig

_TRIAL = (*comparisons.SHRINK, "optimizer.lr=0.008", "optimizer.schedule.warmup=60", "run.eval_every=200")
_EXCHANGES = {
    "modulo": {"method": "gosgd", "rho": "auto", "compress": "modulo"},
    "int8": {"method": "gosgd", "rho": "auto", "compress": "int8"},
    "exact": {"method": "gosgd", "rho": "auto"},
}


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cpu_seconds(case: str, exchange: dict[str, str], workers: int, steps: int) -> float:
    settings = load(str(comparisons.FOLDER / f"{case}.yaml"), [*_TRIAL, f"train.steps={steps}"], RunConfig).data
    with tempfile.TemporaryDirectory() as folder:
        start = _children_seconds()
        train_command.train(settings | {"exchange": exchange}, workers, Path(folder) / "run")
        return _children_seconds() - start


def main(arguments: list[str] | None = None) -> None:
    parser = command_line.parser("speed.simulation_cost", __doc__)
    parser.add_argument("--case", choices=comparisons.CASES, default="1gbit_equal_adamw")
    parser.add_argument("--messages", type=command_line.some_of(_EXCHANGES), default="modulo", help="their formats")
    parser.add_argument("--workers", type=command_line.COUNT, default=8)
    parser.add_argument("--steps", type=command_line.COUNT, default=150)
    parser.add_argument("--rounds", type=command_line.COUNT, default=3, help="runs of each job")
    args, machine = command_line.begin(parser, arguments, workers=2, steps=3, rounds=1)
    exchanges = {"none": {"method": "none"}} | {name: _EXCHANGES[name] for name in args.messages.split(",")}
    seconds: dict[str, list[float]] = {name: [] for name in ("start-up", *exchanges)}
    for _ in range(args.rounds):
        seconds["start-up"].append(cpu_seconds(args.case, exchanges["none"], args.workers, steps=1))
        for name, exchange in exchanges.items():
            seconds[name].append(cpu_seconds(args.case, exchange, args.workers, args.steps))
    rows = []
    for name in exchanges:
        rounds = [*zip(seconds[name], seconds["none"], seconds["start-up"], strict=True)]
        whole = report.spread(time / alone for time, alone, _ in rounds)
        steps = report.spread((time - start) / (alone - start) for time, alone, start in rounds)
        rows.append([name, report.spread(seconds[name]).text(1), whole.text(2), steps.text(2)])
    print(report.table(["messages", "CPU seconds", "over none", "without the start-up"], rows))
    report.finish(args, machine, seconds)


if __name__ == "__main__":
    report.run(main)
