"""The built-in trainer's metrics equal a plain computation over all samples, whatever the evaluation's batch size."""

import math
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.single_worker import train
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from gosgd.trainers.tasks import Task

HERE = "test_exact_metrics"
SAMPLES, CLASSES, CONTEXT, PADDING = 53, 6, 8, -100
_random = torch.Generator().manual_seed(0)
FEATURES = torch.randn(SAMPLES, 4, generator=_random)
LABELS = torch.arange(SAMPLES) % CLASSES
NUMBERS = 30 * torch.randn(SAMPLES, 2, generator=_random) + 100
TOKENS = torch.randint(CLASSES, (SAMPLES * CONTEXT + 1,), generator=_random)
INPUTS, NEXT = TOKENS[:-1].view(SAMPLES, CONTEXT), TOKENS[1:].view(SAMPLES, CONTEXT)
IS_PADDING = torch.arange(CONTEXT) >= (torch.arange(SAMPLES) * 5 % (CONTEXT + 1))[:, None]  # some rows are all padding


class Stream(IterableDataset):
    def __iter__(self):
        return zip(FEATURES, LABELS, strict=True)


class Sentences:
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"input_ids": INPUTS[index], "labels": INPUTS[index].masked_fill(IS_PADDING[index], PADDING)}


def data(kind, eval_batch_size):
    labelled = TensorDataset(FEATURES, LABELS)
    test = {
        "classes": labelled,
        "stream": Stream(),
        "loader": DataLoader(labelled, eval_batch_size, drop_last=True),
        "numbers": TensorDataset(FEATURES, NUMBERS),
        "padded": TensorDataset(INPUTS, NEXT.masked_fill(IS_PADDING, PADDING)),
        "sentences": Sentences(),
    }[kind]
    return Stream() if kind == "loader" else test, test


class Linear(nn.Linear):
    """With `half`, it returns bfloat16, as a model with 16-bit weights does."""

    def __init__(self, outputs=CLASSES, half=False):
        super().__init__(4, outputs)
        self.dtype = torch.bfloat16 if half else torch.float32

    def forward(self, inputs):
        return (inputs[:, None] * self.weight).sum(2).to(self.dtype)  # unlike a matmul, the same for any batch size


def bigrams(vocabulary=CLASSES):
    return nn.Embedding(vocabulary, vocabulary)


class ShiftingBigrams(nn.Embedding):
    """Shifts the labels and returns their mean loss, as a model of transformers does."""

    def __init__(self):
        super().__init__(CLASSES, CLASSES)

    def forward(self, input_ids, labels):
        logits = super().forward(input_ids)
        return SimpleNamespace(logits=logits, loss=cross_entropy(logits[:, :-1].transpose(1, 2), labels[:, 1:]))


class Hinge(Task):
    def loss(self, outputs, batch):
        return nn.functional.multi_margin_loss(outputs, batch[1])

    def metrics(self, outputs, batch):
        return {"largest": outputs.amax(1).sum()}


def classification(run):
    logits = run.load_model()(FEATURES).double()
    ranks = (logits > logits.gather(1, LABELS[:, None])).sum(1)
    accuracy = (logits.argmax(1) == LABELS).double().mean()
    return {"loss": cross_entropy(logits, LABELS), "accuracy": accuracy, "top3_accuracy": (ranks < 3).double().mean()}


def regression(run):
    errors = run.load_model()(FEATURES) - NUMBERS
    loss = (errors / torch.tensor(run.preprocessing.target_scale.std, dtype=torch.float64)).square().mean()
    return {"loss": loss, "mae": errors.abs().mean(), "rmse": errors.square().mean().sqrt()}


def language(inputs, targets, unit="token"):
    def expected(run):
        loss = cross_entropy(run.load_model().weight.double()[inputs.flatten()], targets.flatten())
        return {"loss": loss, "perplexity": loss.exp(), f"bits_per_{unit}": loss / math.log(2)}

    return expected


def hinge(run):
    outputs = run.load_model()(FEATURES).double()
    return {"loss": nn.functional.multi_margin_loss(outputs, LABELS), "largest": outputs.amax(1).mean()}


def custom(kind, model, task, **options):
    data_options = {"name": f"{HERE}:data", "kind": kind, "eval_batch_size": "SIZE"}
    data_options |= {} if kind == "numbers" else {"classes": CLASSES}
    return [f"data={data_options}", f"model={ {'name': f'{HERE}:{model}', **options} }", f"task={task}"]


WEIGHTED = "{name: classification, top_k: 3, label_smoothing: 0.1, class_weights: [1, 2, 3, 4, 5, 6]}"
LANGUAGE = "{name: language_model}"
IN_FILE = f"context: {CONTEXT}, batch_size: SIZE"
CASES = {
    "classes": (custom("classes", "Linear", WEIGHTED), classification),
    "half": (custom("classes", "Linear", "{name: classification, top_k: 3}", half=True), classification),
    "stream": (custom("stream", "Linear", WEIGHTED), classification),
    "loader": (custom("loader", "Linear", WEIGHTED), classification),
    "regression": (custom("numbers", "Linear", "{name: regression}", outputs=2), regression),
    "custom_task": (custom("classes", "Linear", f"{{name: '{HERE}:Hinge'}}"), hinge),
    "padded": (custom("padded", "bigrams", LANGUAGE), language(INPUTS, NEXT.masked_fill(IS_PADDING, PADDING))),
    "own_loss": (
        custom("sentences", "ShiftingBigrams", LANGUAGE),
        language(INPUTS[:, :-1], INPUTS.masked_fill(IS_PADDING, PADDING)[:, 1:]),
    ),
    "tokens": (
        [
            f"data={{name: tokens, path: long.npy, test_path: ids.npy, vocab_size: {CLASSES}, {IN_FILE}}}",
            f"model={{name: '{HERE}:bigrams'}}",
        ],
        language(INPUTS, NEXT),
    ),
    "text": (
        [
            f"data={{name: text, path: long.txt, test_path: letters.txt, separator: '', {IN_FILE}}}",
            f"model={{name: '{HERE}:bigrams', vocabulary: 256}}",
        ],
        language(INPUTS + ord("a"), NEXT + ord("a"), "byte"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_metrics_equal_a_plain_computation_at_any_batch_size(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text_name, ids in (("ids", "letters", TOKENS), ("long", "long", TOKENS.repeat(20))):
        np.save(f"{name}.npy", ids.numpy().astype("uint16"))
        Path(f"{text_name}.txt").write_bytes(bytes((ids + ord("a")).tolist()))
    settings, plain_computation = CASES[case]
    subset_losses = []
    for size in (1, 7, SAMPLES):
        overrides = [setting.replace("'SIZE'", "SIZE").replace("SIZE", str(size)) for setting in settings]
        run = train("digits", *overrides, "optimizer.lr=1e-30", "run.eval_samples=10")
        with torch.no_grad():
            expected = {name: float(value) for name, value in plain_computation(run).items()}
        assert {name: run.summary[name] for name in expected} == pytest.approx(expected, rel=1e-6)
        subset_losses.append(run.metrics[-1]["test_loss"])
        shutil.rmtree(run.path)
    assert subset_losses == pytest.approx([subset_losses[0]] * 3, rel=1e-6), "run.eval_samples picks the same samples"
