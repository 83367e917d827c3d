"""Runs one combination of options in the working directory, and computes its results with plain PyTorch."""

import json
import os
import sys
from pathlib import Path

import numpy as np
import observed_workers
import torch
from safetensors.torch import load_file
from support import commands
from support.remote_objects import PATIENCE_S
from tiny_components import FEATURES, network, read_table
from torch.nn import functional
from trainer_options import BASE, DIMENSIONS

from gosgd.launch.supervisor import fork_server


class _WithoutPandas:
    """An import hook that hides pandas. pyarrow would import it, which takes longer than the training itself."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name == "pandas":
            raise ModuleNotFoundError(name)


def _launcher(arguments):
    sys.meta_path.insert(0, _WithoutPandas)
    os.environ["LAUNCHER"] = str(os.getpid())
    observed_workers.install()
    # After a fork server timeout, the workers would start in new interpreters, without the observer hooks.
    fork_server._RESPONSE_TIMEOUT_S = fork_server._IMPORT_TIMEOUT_S = PATIENCE_S
    return commands.gosgd(arguments)


def _nested(settings):
    config = {}
    for key, value in settings.items():
        *sections, name = key.split(".")
        section = config
        for part in sections:
            section = section.setdefault(part, {})
        section[name] = value
    return config


class TinyJob:
    """Writes job.yaml and its input files for a row of the covering array."""

    def __init__(self, row):
        self.row = row
        self.settings = dict(BASE)
        for name, values in DIMENSIONS.items():
            self.settings |= values[row[name]]
        self.ranks = range(self.settings["run.workers"])
        self.is_regression = row["task"] == "regression"
        self._encoded_table = "source.npz" if self.settings.get("train.keep_encoding") else "train.npz"
        config = _nested(self.settings)
        self._model_options = {key: value for key, value in config["model"].items() if key != "name"}
        Path("job.yaml").write_text(json.dumps(config))
        os.environ["SHARDS"] = str(len(self.ranks))
        torch.save(self.model(init_seed=1).state_dict(), "source.pt")
        self._write_table("train.npz", 96, slopes=[1, 2, 0, 0])
        self._write_table("source.npz", 80, slopes=[2, 2, 0, 0])
        # The test set has different slopes, so that its loss soon rises again and the best model is not the last.
        self._write_table("test.npz", 21, slopes=[2, -0.5, 0, 0])
        self._write_table("other.npz", 21, slopes=[-3, -3, 0, 0])

    def _write_table(self, path, rows, slopes):
        features = np.random.default_rng(rows).normal(size=(rows, FEATURES)).astype(np.float32)
        values = features @ np.float32(slopes)
        targets = 100 + 10 * values if self.is_regression else np.digitize(values, [-1, 1])
        np.savez(path, x=features, y=targets)

    def command(self, *arguments, **variables):
        """Run `gosgd` in a process of its own. Return its exit code and its standard error."""
        with commands.Command(Path.cwd(), arguments, commands.environment() | variables, _launcher) as process:
            return process.wait(), process.output(1)

    def train(self, run, *overrides, **variables):
        code, errors = self.command("train", "job.yaml", f"run.dir={run}", *overrides, **variables)
        assert code == 0, errors

    def model(self, **options):
        return network(**self._model_options, **options).eval()

    def weights(self, folder, rank):
        """Return the state dict of a worker in a run's final/ or best/."""
        weights = load_file(f"{folder}/model.safetensors")
        if self.row["personal"]:
            weights |= load_file(f"{folder}/local/worker-{rank}.safetensors")
        return weights

    def initial_weights(self, rank):
        if self.settings.get("train.init_from") == "source":
            return self.weights("source/final", rank)
        return torch.load("source.pt") if self.row["warm_start"] else self.model().state_dict()

    def autocast(self):
        dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(self.row["precision"])
        return torch.autocast("cpu", dtype, enabled=dtype is not None)

    @torch.no_grad()
    def predictions(self, weights, path="test.npz"):
        """Return the class probabilities [N, C], or the values [N, 1] in the target's units."""
        train_features, train_targets = read_table(self._encoded_table)
        features, _ = read_table(path)
        if self.settings["data.name"] == "table":
            features = (features - train_features.mean(0)) / train_features.std(0, correction=0)
        model = self.model()
        model.load_state_dict(weights)
        with self.autocast():
            outputs = model(features).double()
        if self.is_regression:
            return outputs * train_targets.std(correction=0) + train_targets.mean()
        return outputs.softmax(1)

    def metrics(self, weights, path="test.npz"):
        predictions = self.predictions(weights, path)
        _, targets = read_table(path)
        if self.is_regression:
            errors = predictions[:, 0] - targets
            mse = errors.square().mean().item()
            variance = read_table(self._encoded_table)[1].var(correction=0).item()
            return {"loss": mse / variance, "rmse": mse**0.5, "mae": errors.abs().mean().item()}
        accuracy = (predictions.argmax(1) == targets).double().mean().item()
        return {"loss": functional.nll_loss(predictions.log(), targets).item(), "accuracy": accuracy}
