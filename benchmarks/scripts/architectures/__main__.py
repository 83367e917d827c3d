"""Popular architectures with a fixed split of 3 to 1, and how far their weights end from those under torchrun.

python -m benchmarks.scripts.architectures --json benchmarks/results/scripts_architectures.json

The last four need diffusers.
"""

import tempfile
from pathlib import Path

import torch

from benchmarks.common import command_line, report
from benchmarks.scripts import launchers
from benchmarks.scripts.architectures import training
from benchmarks.scripts.architectures.models import ARCHITECTURES


def compare(name: str, of_torchrun: str, of_gosgd: str) -> dict[str, float]:
    """Return the error of rank 1 relative to the change of its weights, and the part of its work that has moved."""
    expected, found = (torch.load(Path(folder, f"{name}-1.pt")) for folder in (of_torchrun, of_gosgd))
    error = (found["change"] - expected["change"]).norm() / expected["change"].norm()
    return {"error": float(error), "moved": 1 - found["elements"] / expected["elements"]}


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark."""
    command = command_line.parser("scripts.architectures", __doc__)
    command.add_argument("--models", nargs="+", choices=ARCHITECTURES, default=list(ARCHITECTURES), metavar="CLASS")
    given, machine = command_line.begin(
        command, arguments, models=["MixtralForCausalLM", "LlavaForConditionalGeneration"]
    )
    script = [training.__file__, *given.models]
    with tempfile.TemporaryDirectory() as of_torchrun, tempfile.TemporaryDirectory() as of_gosgd:
        launchers.run(launchers.torchrun(2), script, Path(of_torchrun))
        output = launchers.run(
            [*launchers.gosgd_run(2), "--restarts=0", "--exchange=split=[3,1]"], script, Path(of_gosgd)
        )
        results = {name: compare(name, of_torchrun, of_gosgd) for name in given.models}
    rows = [(name, f"{one['error']:.0e}", f"{one['moved']:.0%}") for name, one in results.items()]
    print(report.table(("model", "error of the weights' change", "moved work of rank 1"), rows))
    lines = [line for line in output.splitlines() if line.startswith(("batches:", "gosgd: warning"))]
    print(*lines, sep="\n")
    report.finish(given, machine, {"models": results, "lines": lines})


if __name__ == "__main__":
    report.run(main)
