"""`exchange.rho: auto` in the CLI. The chosen rho depends on the machine, so only its bounds are checked."""

import json
import re
import statistics

import pytest
from support.commands import main
from support.run_files import lines

from gosgd.launch.experiments.report.charts import render_charts
from gosgd.launch.experiments.report.run_reader import read_all

LINE = r"rho auto: \S+ messages per step, limited by [^;]+; a step takes \S+ m?s"


@pytest.mark.slow
@pytest.mark.parametrize("shard", [1, 2])
@pytest.mark.in_ci("2")
def test_auto_message_rate_is_recorded_and_its_bottleneck_is_logged_once(job, capsys, shard):
    (job / "slowly").touch()  # slows the steps, so that no worker finishes before the other has started
    given = ["exchange.rho=auto", "train.steps=120", "train.stop=each", "run.log_every=10", f"train.shard={shard}"]
    assert main(["train", "own.yaml", *given, "run.dir=run"]) == 0
    assert len(re.findall(LINE, capsys.readouterr().err)) == 1
    rates = [line["exchange"]["rho"] for rank in (0, 1) for line in lines(job / f"run/workers/{rank}/metrics.jsonl")]
    assert 0 < statistics.median(rates) <= 1
    assert json.loads((job / "run/final/summary.json").read_text())["mass_total"] == 1
    if shard == 1:
        assert "rate" in dict(render_charts(read_all([job / "run"])))


@pytest.mark.slow
def test_explain_command_reports_assumed_initial_value_of_auto_message_rate(job, capsys):
    assert main(["explain", "small.yaml", "exchange.rho=auto", "--workers", "2", "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)
    assert figures["this"]["exchange"] == "method: gosgd, rho: auto"
    assert figures["this"]["messages"] == 1
    assert "assume the initial rate, 1" in figures["assumption"]


@pytest.mark.slow
def test_consensus_command_states_that_simulation_assumes_initial_auto_message_rate(job, capsys):
    sizes = ["--workers", "2", "--dim", "10", "--steps", "40", "--repeats", "2"]
    assert main(["consensus", "--rhos", "auto", "--methods", "gosgd", "--real", *sizes]) == 0
    out = capsys.readouterr().out
    assert re.search(r"^gosgd +auto +1 ", out, re.MULTILINE)
    assert "assume the initial rate, 1" in out


def test_message_rate_option_rejects_strings_other_than_auto(job, capsys):
    assert main(["validate", "small.yaml", "exchange.rho=automatic"]) == 2
    assert "expected a number or 'auto'" in capsys.readouterr().err
