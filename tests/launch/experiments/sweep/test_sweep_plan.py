"""Sweep planning: value parsing, variants, invalid configs and resource allocation."""

import itertools
import re

import pytest
from support.launching import CONFIG

from gosgd.launch.cli.main import main
from gosgd.launch.experiments.sweep.combinations import combinations, merge_settings
from gosgd.launch.experiments.sweep.folder import SweepFolder
from gosgd.launch.experiments.sweep.progress import SweepProgress
from gosgd.launch.experiments.sweep.runs import SweepRun
from gosgd.launch.experiments.sweep.scheduler import Machine
from gosgd.launch.experiments.sweep.values import parse_axis
from gosgd.launch.jobs.resources import Resources

VARIANTS = """\
base: small.yaml
train: {epochs: 2}
variants:
  plain:
  PerSyn / 5: {exchange: {method: persyn, tau: 5}}
  slow: {optimizer.lr: 1e-5, exchange: {peers: uniform}}
sweep:
  seed: [0, 1]
"""


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("a, b", ["a", "b"]),
        ("choice(a,b)", ["a", "b"]),
        ("[1,2]", ["[1,2]"]),
        ("[],[{name: shade, weight: 1}]", ["[]", "[{name: shade, weight: 1}]"]),
        ("""'a,[b',"c\\",d",e\\,f""", ["'a,[b'", '"c\\",d"', "e,f"]),
        ("it's,Bob's", ["it's", "Bob's"]),
        ("range(3)", ["0", "1", "2"]),
        ("range(5,0,-2)", ["5", "3", "1"]),
        ("range(0.1,0.4,1e-1)", ["0.1", "0.2", "0.3"]),
    ],
)
def test_sweep_values_are_parsed_like_hydra(text, values):
    assert parse_axis(f"+a.b={text}")[:3] == ("a.b", values, len(values) > 1)


@pytest.mark.parametrize(
    ("fixed", "key", "values"),
    [
        ([], "method", ["gosgd", "persyn", "easgd", "downpour", "fully_sync"]),
        (["exchange.method=matrix"], "schedule", ["ring", "torus"]),
    ],
)
def test_grid_is_cartesian_product_in_nested_loop_order(job, fixed, key, values):
    found = combinations("digits", [*fixed, f"exchange.{key}={','.join(values)}", "seed=0,1"])
    expected = list(itertools.product(values, [0, 1]))
    assert [(getattr(one.loaded.config.exchange, key), one.loaded.config.seed) for one in found] == expected
    assert [one.settings for one in found] == [{f"exchange.{key}": value, "seed": seed} for value, seed in expected]
    assert found[1].name == f"{values[0]}_seed-1"


def test_variants_override_base_config_and_cli_overrides_variants(job):
    (job / "study.yaml").write_text(VARIANTS)
    runs = {one.name: one.loaded.config for one in combinations("study.yaml", [])}
    assert [*runs] == [f"{name}_seed-{seed}" for name in ("plain", "PerSyn-5", "slow") for seed in (0, 1)]
    plain, persyn, slow = list(runs.values())[::2]
    assert (plain.train.steps, plain.train.epochs, plain.optimizer.lr) == (None, 2, 0.1)
    assert (persyn.exchange.tau, persyn.exchange.rho) == (5, None)
    assert (slow.optimizer.lr, slow.exchange.rho, slow.exchange.peers) == (1e-5, 0.5, "uniform")
    (chosen,) = combinations("study.yaml", ["variant=slow", "seed=7", "optimizer.lr=0.5"])
    assert (chosen.variant, chosen.loaded.config.seed, chosen.loaded.config.optimizer.lr) == ("slow", 7, 0.5)


def test_job_config_can_contain_sweep_section(job):
    (job / "study.yaml").write_text(CONFIG + "sweep: {model.hidden: [[4], [4, 4]], name: ['1e3']}")
    runs = [one.loaded.config for one in combinations("study.yaml", [])]
    assert [(run.name, list(run.model.hidden)) for run in runs] == [("1e3", [4]), ("1e3", [4, 4])]


def test_merge_keeps_both_steps_and_epochs_of_a_custom_component():
    base = {"model": {"name": "mine:Diffusion", "steps": 1000, "epochs": 3}}
    assert merge_settings(base, {"model": {"epochs": 5}})["model"] == base["model"] | {"epochs": 5}


def test_merge_replaces_config_section_only_if_its_name_changes():
    base = {"model": {"name": "cnn", "width": 2.0}, "train": {"epochs": 3, "clip": 1.0}, "seed": 0}
    other = merge_settings(base, {"model": {"name": "mlp"}, "train": {"steps": 5}})
    assert other == {"model": {"name": "mlp"}, "train": {"steps": 5, "clip": 1.0}, "seed": 0}
    assert merge_settings(base, {"model": {"dropout": 0.5}})["model"] == {"name": "cnn", "width": 2.0, "dropout": 0.5}
    assert base["train"] == {"epochs": 3, "clip": 1.0}


def test_runs_get_unique_directory_names_inside_sweep_directory(job):
    names = ["../a", "a", "jobs", "ρ", "..", "x" * 300]  # noqa: RUF001
    variants = "".join(f"  '{name}': {{seed: {seed}}}\n" for seed, name in enumerate(names))
    (job / "study.yaml").write_text(f"{CONFIG}variants:\n{variants}")
    entries = SweepFolder(job / "out").assign(combinations("study.yaml", []))
    assert [entry.run.name for entry in entries] == ["a", "a_v2", "jobs_v2", names[3], "base", "x" * 40]


@pytest.mark.parametrize(
    ("text", "words", "said"),
    [
        ("", ["exchange.method=gosgd,persin"], "run persin: .*did you mean 'persyn'"),
        ("", ["exchange.method=gosgd,none", "exchange.rho=1,2"], "run none_rho-1: .*exchange.rho: got an unknown key"),
        ("", ["data={name: digits},{name: mnist, root: nowhere}"], "run mnist-nowhere: "),
        ("", ["model.name=mlp,parts:absent"], "run parts-absent: .*absent"),
        ("", ["seed=0,"], "got an empty value"),
        ("", ["seed=0", "1"], "expected KEY=VALUES without spaces"),
        ("", ["seed=0,1", "seed=2"], "got seed twice"),
        ("", ["optimizer.lr=0.1,1e-1"], "got the same configuration"),
        ("", ["seed=range(0,5,0)"], "got 0 values"),
        ("", ["seed=range(a)"], r"invalid arguments for range\(start,stop,step\)"),
        ("", ["seed=interval(0,1)"], r"got interval\(\)"),
        ("", ["seed=range(200)", "train.steps=range(1,201)"], "got 40,000 combinations"),
        ("", ["run.dir=here"], "use --out"),
        ("", ["variant=a"], "expected a file with `variants`"),
        ("", ["--parallel", "0"], "--parallel: got 0"),
        ("", ["--gpus-per-run", "1"], "expected at most 0, the number of GPUs on this machine"),
        ("", ["--submit"], "got --submit without --slurm"),
        ("", ["--slurm", "--time", "1"], "expected more than --signal-before"),
        ("", ["--out", "small.yaml"], "which is a file"),
        ("", ["--out", "."], "already contains runs.csv but is not a sweep directory"),
        ("variants: [a]", [], "study.yaml:2: variants: got a list"),
        ("variants:\n  a: {}\n  b: {optimizer: {lr: fast}}", [], "run b: study.yaml:4: optimizer.lr: got 'fast'"),
        ("variants:\n  a: {optimizer.rl: 1}", [], "run a: study.yaml:3: optimizer.rl: got an unknown key"),
        ("variant:\n  a: {}", [], "study.yaml:2: variant: got an unknown key; did you mean 'variants'"),
        ("sweep:\n  seed: 0,1", [], "study.yaml:3: sweep.seed: got '0,1', expected a list"),
    ],
)
def test_invalid_run_config_is_rejected_before_writing_files(job, capsys, monkeypatch, text, words, said):
    monkeypatch.setenv("GOSGD_START_METHOD", "spawn")  # avoids starting the fork server
    (job / "study.yaml").write_text(f"base: small.yaml\n{text}")
    (job / "runs.csv").write_text("of the user")
    before = sorted(job.rglob("*"))
    assert main(["sweep", "study.yaml", *words]) == 2
    err = capsys.readouterr().err
    assert re.search(said, err) and err.count("\n") <= 2, err
    assert sorted(job.rglob("*")) == before


def test_data_partition_is_validated_for_every_seed(job, capsys):
    (job / "lottery.py").write_text("def split(labels, workers, rng): return [range(99), range(99 * rng.randint(2))]")
    command = ["sweep", "small.yaml", "data.partition={name: 'lottery:split'}", "--slurm", "--dry-run"]
    assert main([*command, "seed=1"]) == 0
    assert main([*command, "seed=1,2"]) == 2
    assert re.search("run seed-2: .* gives worker 1 none", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("run", "most"),
    [(Resources(2, 1, 0), 4), (Resources(1, 40, 0), 2), (Resources(4, 1, 1), 3), (Resources(8, 1, 2), 1)],
)
def test_runs_share_a_machine_until_its_cpus_memory_or_gpus_are_taken(run, most):
    machine = Machine(cpus=8, memory=100, gpus=["0", "1", "2"])
    assert machine.has_room_for([run] * most) and not machine.has_room_for([run] * (most + 1))


def test_similar_variant_names_select_their_own_runs_and_folders(tmp_path):
    names = ["SGD", "SGD'", "sgd", "+momentum", "-momentum", "one-peer", "基线"]
    variants = "".join(f'  "{name}": {{seed: {seed}}}\n' for seed, name in enumerate(names))
    file = tmp_path / "names.yaml"
    file.write_text(f"base: digits\nrun.eval_every: 5\nvariants:\n{variants}")
    for spelling, name in (("SGD'", "SGD'"), ("'SGD'", "SGD"), ('"SGD\'"', "SGD'")):
        assert [run.variant for run in combinations(str(file), [f"variant={spelling}"])] == [name]
    folders = [entry.run.name for entry in SweepFolder(tmp_path / "out").assign(combinations(str(file), []))]
    assert folders == ["SGD", "SGD-prime", "sgd_v2", "plus-momentum", "minus-momentum", "one-peer", "基线"]


@pytest.mark.parametrize("folders", [["shared"], ["shared", "mine"], ["mine"]], ids="+".join)
def test_an_inherited_base_is_first_looked_up_beside_the_file_that_names_it(tmp_path, folders):
    for folder, text in (("shared", "base: job.yaml"), ("mine", "extends: ../shared/study.yaml")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "study.yaml").write_text(text)
    for folder in folders:
        (tmp_path / folder / "job.yaml").write_text(f"extends: digits\nname: {folder}")
    (run,) = combinations(str(tmp_path / "mine/study.yaml"), [])
    assert run.loaded.config.name == folders[0]


@pytest.mark.slow
@pytest.mark.parametrize(("metric", "code"), [("val_accuracy", 2), ("rmse", 2), ("local_accuracy", 0)])
def test_the_metric_of_the_target_is_checked_before_training(tmp_path, capsys, metric, code):
    file = tmp_path / "study.yaml"
    file.write_text(f"base: digits\ntarget: {metric}=0.9\n")
    assert main(["sweep", str(file), "--dry-run", "--out", str(tmp_path / "out")]) == code
    assert bool(re.search(r"study.yaml\D+2.*expected one of accuracy, loss", capsys.readouterr().err)) == bool(code)


def test_a_continued_run_shows_only_its_new_warnings(tmp_path, capsys):
    run = SweepRun(tmp_path, "run")
    for attempt, text in enumerate(["the disk is full", "the loss is high"]):
        with SweepProgress(0, 1) as progress:
            progress.on_run_start(run, [])
            log = run.directory.logs / f"worker-0/attempt-{attempt}/stderr.log"
            log.parent.mkdir(parents=True)
            log.write_text(f"2030-01-01 12:00:00,000 WARNING {text}\n")
            progress.ended(run)
        assert re.findall("warning: (.*)", capsys.readouterr().err) == [text]
