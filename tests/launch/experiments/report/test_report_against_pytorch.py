"""A report's tables and curves match local SGD in plain PyTorch, and closed-form times and byte counts."""

import csv
import os
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from support.simulated_jobs import train
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.page import write_comparison
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.comparison import read_runs

STEPS, TAU, EVALUATED, LOG_EVERY, TARGET = 12, 4, [3, 6, 9, 12], 4, 2.75
BYTES, SECONDS = "sent_bytes_per_worker", "simulated_seconds"


def samples(seed):
    inputs = torch.randn(64, 15, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(inputs, inputs.argmax(1))


def own_samples():
    return samples(int(os.environ.get("RANK", 0))), samples(9)


def linear(seed=None):
    torch.manual_seed(int(os.environ["MODEL_SEED"]) if seed is None else seed)
    return torch.nn.Linear(15, 16)


def scores(weights, data):
    inputs, labels = data.tensors
    logits = inputs @ weights[:240].view(16, 15).T + weights[240:]
    return torch.stack([cross_entropy(logits, labels), (logits.argmax(1) == labels).float().mean()])


def local_sgd(seed):
    """Return the reference metrics after every step of two workers that train on full batches."""
    weights = parameters_to_vector(linear(seed).parameters()).detach().repeat(2, 1)
    rows = []
    for step in range(1, STEPS + 1):
        training = sum(scores(own, samples(rank)) for rank, own in enumerate(weights.requires_grad_()))
        weights = weights.detach() - 0.5 * torch.autograd.grad(training[0], weights)[0]
        row = {"step": step, BYTES: 1024 * (step // TAU), SECONDS: step + 2 * (step // TAU)}
        row["consensus_error"] = (weights - weights.mean(0)).square().sum().item()
        if step % TAU == 0:
            weights = weights.mean(0).repeat(2, 1)
        row["consensus_error_after_exchange"] = (weights - weights.mean(0)).square().sum().item()
        row["loss"], row["accuracy"] = scores(weights.mean(0), samples(9)).tolist()
        row["local_loss"], row["local_accuracy"] = (sum(scores(own, samples(9)) for own in weights) / 2).tolist()
        row["training_loss"], row["training_accuracy"] = (training / 2).tolist()
        row["accuracy_of_workers"] = [scores(own, samples(9))[1].item() for own in weights]
        rows.append(row)
    return rows


def assert_cells(path, expected_rows):
    for row, expected in zip(csv.DictReader(Path(path).read_text().splitlines()), expected_rows, strict=True):
        assert {key: float(row[key]) for key in expected} == pytest.approx(expected, rel=1e-4, abs=1e-6)


def check_tables(runs):
    keys = [key for key in runs[0][0] if not key.startswith("training") and key != "accuracy_of_workers"]
    assert_cells("curves.csv", [{key: rows[step - 1][key] for key in keys} for rows in runs for step in EVALUATED])
    results = []
    for rows in runs:
        reached = next(row for row in rows if row["step"] in EVALUATED and row["loss"] <= TARGET)
        result = {key: rows[-1][key] for key in keys if key not in ("step", "consensus_error_after_exchange")}
        results.append(result | {"bytes_to_target": reached[BYTES], "simulated_seconds_to_target": reached[SECONDS]})
    assert_cells("runs.csv", [result | {"workers": 2, "steps": STEPS, "steps_total": 2 * STEPS} for result in results])
    group = {}
    for key in results[0]:
        values = [result[key] for result in results]
        group |= {f"{key}_mean": np.mean(values), f"{key}_std": np.std(values, ddof=1), f"{key}_count": 2}
    assert_cells("groups.csv", [group])
    latex = re.sub(r"\\,\$\\pm\$\\,", " ± ", Path("table.tex").read_text()).replace("\\%", "%")
    forms = {"accuracy": ".2%", "local_accuracy": ".2%", "loss": ".4f", "local_loss": ".4f"}
    for key, form in (forms | {"simulated_seconds_to_target": ".2f"}).items():
        cell = f"{group[f'{key}_mean']:{form}} ± {group[f'{key}_std']:{form}}"
        assert cell in latex and cell in Path("report.html").read_text()


def check_plots(runs, groups):
    from gosgd.launch.experiments.report.charts import draw_chart

    means = {key: np.mean([[row[key] for row in rows] for rows in runs], 0) for key in runs[0][0]}
    for chart, keys in {
        "consensus-model": ("accuracy", "loss"),
        "local-models": ("local_accuracy", "local_loss"),
        "consensus-error": ("consensus_error", "consensus_error_after_exchange"),
        "training": ("training_loss", "training_accuracy"),
    }.items():
        (figure,) = draw_chart(chart, groups)
        points = np.arange(LOG_EVERY - 1, STEPS, LOG_EVERY) if chart == "training" else np.array(EVALUATED) - 1
        for key, panels in zip(keys, np.reshape(figure.axes, (2, 3)), strict=True):
            values = means[key].reshape(-1, LOG_EVERY).mean(1) if chart == "training" else means[key][points]
            for x_key, axis in zip(("step", SECONDS, BYTES), panels, strict=True):
                expected = np.array([means[x_key][points], values]).T
                assert axis.get_lines()[0].get_xydata() == pytest.approx(expected, rel=1e-4), (key, x_key)


def bars(collection):
    return np.array([(path.vertices[:, 0].min(), path.vertices[:, 0].max()) for path in collection.get_paths()])


def check_worker_plots(rows, groups):
    from gosgd.launch.experiments.report.charts import draw_chart

    (models,), (shards,), (timeline,) = (draw_chart(name, groups) for name in ("own-models", "shards", "timeline"))
    accuracies = np.array([[*row["accuracy_of_workers"], row["accuracy"]] for row in rows if row["step"] in EVALUATED])
    for line, values in zip(models.axes[0].get_lines(), accuracies.T, strict=True):
        assert line.get_xydata() == pytest.approx(np.array([EVALUATED, values]).T)

    counts = [samples(rank).tensors[1].bincount(minlength=16).tolist() for rank in range(2)]
    assert shards.axes[0].images[0].get_array().T.tolist() == counts
    assert [bar.get_height() for bar in shards.axes[1].patches] == [0.5] * 4

    starts = np.array([0, *(row[SECONDS] for row in rows[:-1])])[:, None]
    for rank in range(2):
        _, computing, sending = timeline.axes[0].collections[3 * rank : 3 * rank + 3]
        assert bars(computing) == pytest.approx(starts + np.array([0, 1]))
        assert bars(sending) == pytest.approx(starts[TAU - 1 :: TAU] + np.array([1, 3]))


@pytest.mark.slow
def test_every_number_of_a_report_over_two_seeds(tmp_path, monkeypatch):
    pytest.importorskip("matplotlib")
    monkeypatch.chdir(tmp_path)
    for seed in range(2):
        monkeypatch.setenv("MODEL_SEED", str(seed))
        train(
            f"runs/{seed}",
            f"seed={seed}",
            f"data={{name: '{__name__}:own_samples', batch_size: 64, classes: 16, partition: {{name: own}}}}",
            f"model={{name: '{__name__}:linear'}}",
            "optimizer={name: sgd, lr: 0.5, momentum: 0}",
            f"exchange={{method: persyn, tau: {TAU}}}",
            f"train.steps={STEPS}",
            *("run.workers=2", f"run.log_every={LOG_EVERY}", "run.eval_every=3", "run.eval_local=true"),
            "simulate.bandwidth=512B/s",
        )
    reported = read_runs([Path("runs")], Target.parse(f"loss={TARGET}"))
    write_comparison(reported, Path(), plots=False)
    expected = [local_sgd(seed) for seed in range(2)]
    check_tables(expected)
    check_plots(expected, group_runs(reported))
    check_worker_plots(expected[0], group_runs(reported[:1]))
