"""The benchmark of the time to DDP's loss runs at a small size, and its rivals and figures are right."""

import json
import math

import pytest
import torch
from support.hosts import why_no_network
from torch.nn.utils import parameters_to_vector

from benchmarks.time_to_loss import __main__ as benchmark
from benchmarks.time_to_loss import comparisons, own_methods, simulated_ddp, streaming_diloco, tables
from benchmarks.time_to_loss.language_model import Replica, count_parameters
from benchmarks.time_to_loss.search import Search
from benchmarks.time_to_loss.trial import Outcome, Task, Trial

COMPARISONS = """
- {table: target, optimizer: adamw, engines: {ddp: [{lr: 0.004}]}}
- table: times
  optimizer: adamw
  scenario: changing
  engines: {rebalanced: [], gosgd: [{lr: 0.004, rho: auto}]}
  real: [rebalanced]
- table: times
  optimizer: adamw
  scenario: slow_link
  engines:
    powersgd: [{lr: 0.004, rank: 1, accumulation: 2}]
    diloco: [{lr: 0.004, period: 4, fragments: 2, outer_lr: 0.8, outer_momentum: 0.5}]
    async_diloco: [{lr: 0.004}]
  real: [diloco, async_diloco]
- {table: target, optimizer: adamw, large: true, engines: {ddp: [{lr: 0.004}]}}
- {table: gaps, optimizer: adamw, large: true, workers: 2, engines: {gosgd: [{lr: 0.004, rho: auto}]}}
"""


@pytest.fixture
def trial(tmp_path):
    (tmp_path / "text").write_text("to be or not to be, that is the question " * 100)
    task = Task(str(tmp_path / "text"), 1, 16, context=4, sequences=32, warmup=2, test_tokens=64, step_ms=1000.0)
    return Trial(task, "equal", "adamw", "ddp", lr=0.01, options={}, steps=1000)


def quick(trial, folder, *arguments):
    (folder / "comparisons.yaml").write_text(COMPARISONS)
    files = {"results": "runs.jsonl", "json": "out.json", "comparisons": "comparisons.yaml"}
    words = [f"--{option}={folder / name}" for option, name in files.items()]
    benchmark.main(["--quick", "--text", trial.task.text, *words, *arguments])
    return json.loads((folder / "out.json").read_text())


@pytest.mark.nightly
@pytest.mark.slow
def test_engines_train_and_a_second_start_uses_the_saved_runs(trial, tmp_path):
    document = quick(trial, tmp_path, "--phase", "tune")
    rows = document["results"]["rows"]
    assert [row["engine"] for row in rows] == [
        "ddp",
        "rebalanced",
        "gosgd",
        "powersgd",
        "diloco",
        "async_diloco",
        "gosgd",
    ]
    assert all(row["tried"][0]["loss"] < math.log(256) - 0.1 for row in rows)
    _, times = tables.times(rows)
    assert ["step times 1, 1, 2, 5, changing", "AdamW", "gossip"] in [line[:3] for line in times]
    assert "| seeds | 0 |" in tables.filled(tables.PAGE.read_text(), document)

    saved = (tmp_path / "runs.jsonl").read_text()
    assert quick(trial, tmp_path, "--phase", "report", "--plot", str(tmp_path / "a.png"))["results"]["rows"] == rows
    assert (tmp_path / "runs.jsonl").read_text() == saved
    assert (tmp_path / "a.png").stat().st_size > 0


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())
def test_real_processes_have_the_losses_of_the_simulation(trial, tmp_path):
    rows = {row["engine"]: row for row in quick(trial, tmp_path)["results"]["rows"]}
    for engine, tolerance in [("rebalanced", 1e-3), ("diloco", 0.1), ("async_diloco", 0.2)]:
        assert rows[engine]["real"]["loss"] == pytest.approx(rows[engine]["simulated"]["loss"], abs=tolerance)


@pytest.mark.parametrize(
    ("scenario", "engine", "seconds"),
    [
        ("equal", "ddp", 1000),
        ("unequal", "ddp", 5000),
        ("slow_link", "ddp", 25300),  # 1.5 copies in 16 bits take 25 steps, of which 2/3 overlap the backward pass
        ("half_link", "ddp_float32", 3330),
        ("unequal", "balanced", 1500),  # 12, 12, 6 and 2 sequences instead of 8 each
        ("changing", "balanced", 3330),  # 100 s each with steps of 1.5, 3.75, 7.5 and 7.5 s
        ("changing", "rebalanced", 1560),  # one step of 7.5 s after each change
    ],
)
def test_ddp_waits_for_the_link_and_for_the_worker_with_the_longest_share(trial, scenario, engine, seconds):
    assert simulated_ddp.duration(trial.but(scenario=scenario, engine=engine)) == pytest.approx(seconds, rel=0.03)


def test_streaming_diloco_makes_the_outer_steps_of_torchs_nesterov_momentum(trial):
    trial = trial.but(options={"period": 2, "fragments": 2, "outer_lr": 0.7, "outer_momentum": 0.9})
    replica = Replica(trial)
    fragments = streaming_diloco.Fragments(trial, replica)
    expected = torch.nn.Parameter(fragments.weights.clone())
    outer = torch.optim.SGD([expected], lr=0.7, momentum=0.9, nesterov=True)
    for _ in range(3):
        expected.grad = torch.randn_like(expected)
        outer.step()
        fragments.weights -= expected.grad
        for _ in range(2):
            fragments.finish(fragments.begin())
    torch.testing.assert_close(parameters_to_vector(replica.model.parameters()), expected)


def test_the_orthogonal_rival_changes_only_hidden_matrices_and_waits_for_the_slowest_worker(trial):
    options = {"period": 4, "fragments": 4, "outer_lr": 0.5, "outer_momentum": 0.0}
    trial = trial.but(engine="isoloco", scenario="far_apart", options=options, steps=4)
    replica = Replica(trial)
    fragments = streaming_diloco.Fragments(trial, replica)
    before = {name: one.detach().clone() for name, one in replica.model.named_parameters()}
    fragments.weights += torch.randn_like(fragments.weights)
    progress = {name: one.detach() - before[name] for name, one in replica.model.named_parameters()}
    for step in range(4):
        if fragments.is_due(step):
            fragments.finish(fragments.begin())
    for name, one in replica.model.named_parameters():
        change = one.detach() - before[name]
        if name.startswith("blocks") and one.ndim == 2:
            assert float((change * progress[name]).sum() / progress[name].square().sum()) == pytest.approx(
                0.5, rel=0.01
            )
            assert torch.linalg.svdvals(change)[0] < 1.5 * torch.linalg.svdvals(change).mean()
        else:
            torch.testing.assert_close(change, progress[name])
    assert streaming_diloco.simulate(trial).seconds == 4 * 5


def test_streaming_diloco_rounds_to_8_bits_and_waits_only_for_a_link_that_is_too_slow(trial):
    values = torch.randn(4096)
    rows = streaming_diloco.pack(values, workers=4)
    assert rows.nbytes / values.nbytes == pytest.approx(0.254, abs=0.001)
    assert (streaming_diloco.unpack(rows) - values).abs().max() <= values.abs().max() / 254 * 1.001

    options = {"period": 1, "fragments": 1, "outer_lr": 1.0, "outer_momentum": 0.0}
    eager = trial.but(scenario="slow_link", steps=6, options=options)
    padded = 1024 * math.ceil(count_parameters(trial.task) / 1024) / count_parameters(trial.task)
    assert streaming_diloco.simulate(eager).seconds == pytest.approx(5 * 1.5 * 0.254 * padded / 0.03, rel=0.01)
    assert streaming_diloco.simulate(eager.but(options=options | {"period": 13})).seconds == 6


@pytest.mark.nightly
@pytest.mark.slow
def test_a_killed_gossip_worker_is_missing_until_its_restart(trial):
    outcome = own_methods.simulate(trial.but(scenario="killed", engine="gosgd", options={"rho": 0.1}, steps=125))
    assert outcome.seconds == pytest.approx(125 + 20 / 4, abs=2.5)


def falling_loss(trial):
    """A run is best at a learning rate of 0.004, and gossip needs 1 + 1 / rho times the steps of DDP."""
    worth = trial.steps / (1 + 1 / trial.options.get("rho", math.inf))
    return Outcome(1 + 4 * worth**-0.2 + 0.01 * math.log(trial.lr / 0.004) ** 2, seconds=trial.steps)


@pytest.mark.parametrize(("rho", "seconds", "reached"), [(1.0, 2000, True), (50.0, 1020, True), (0.1, 4000, False)])
def test_the_search_finds_the_learning_rate_and_the_length_that_just_suffices(trial, rho, seconds, reached):
    def comparison(table, engine, **options):
        settings = [{"lr": lr, **options} for lr in (0.002, 0.004, 0.008)]
        return comparisons.Comparison(table=table, optimizer="adamw", engines={engine: settings})

    listed = [comparison("target", "ddp"), comparison("times", "gosgd", rho=rho)]
    search = Search(falling_loss, listed, trial.task, steps=1000, longest=4.0, attempts=3, gosgd_options={})
    row = search.row(listed[1], "gosgd", seeds=[0])
    assert (row["lr"], row["reached"]) == (0.004, reached)
    assert row["seconds"] == pytest.approx(seconds, rel=0.01)


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("--text none", "found no file or folder none"),
        ("--page", "got --page without --json"),
        ("--phase report", "found no measured run"),
        ("--comparisons none.yaml", "got none.yaml, expected a YAML file"),
        ('--engines gosgd --scenarios equal --gosgd-options {"rho":100}', "rho"),
        ("--phase report --engines averager --rates 1", "--wire-dtype: ignored, because"),
    ],
)
def test_a_mistake_is_told_before_any_run(words, why, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ended:
        benchmark.main(words.split())
    assert ended.value.code == 2
    assert why in capsys.readouterr().err


def test_the_page_shows_the_kept_figures():
    document = json.loads((comparisons.DEFAULT_FILE.parents[1] / "results/time_to_loss.json").read_text())
    assert tables.filled(tables.PAGE.read_text(), document) == tables.PAGE.read_text()
