"""Tasks: losses and metrics, language models, transformers models with dict batches, and invalid input."""

import json
import math
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from support.run_files import lines
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset, TensorDataset

from gosgd.configs import load
from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.runtime.devices import device_assignment
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli import main
from gosgd.trainers import data, tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.evaluation.held_out_metrics import evaluate
from gosgd.trainers.local_step.components import build_initial_model, training_batches
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.solo import SoloTrainer
from gosgd.trainers.tasks import Classification, Task
from gosgd.trainers.tasks.base import IGNORE_INDEX
from gosgd.trainers.tasks.classification import ClassificationConfig
from gosgd.trainers.tasks.language_model import LanguageModel, LanguageModelConfig

HERE = "test_tasks"
CONFIG = """
name: text
data: {name: text, path: alphabet.txt, context: 16, batch_size: 8, test_tokens: 200}
model: {name: gpt, layers: 1, heads: 2, width: 16}
optimizer: {name: adamw, lr: 1e-2}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 60}
run: {log_every: 20, eval_every: 30, tensorboard: false}
"""


@pytest.fixture(autouse=True)
def alone(monkeypatch, tmp_path):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "alphabet.txt").write_text("abcdefghijklmnopqrstuvwxyz\n" * 100)
    (tmp_path / "text.yaml").write_text(CONFIG)


class Sentences:
    """A dataset of tensor dicts, as in Hugging Face datasets. Each label is the parity of the sample's index."""

    def __init__(self, labels="labels"):
        self.labels = labels

    def __len__(self):
        return 40

    def __getitem__(self, index):
        ids = (torch.arange(6) + index) % 20
        label = ids if self.labels == "next" else np.int32(index % 2)
        return {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": label}


def next_tokens():
    ids = torch.arange(40 * 7).view(40, 7) % 20
    return TensorDataset(ids[:, :-1], ids[:, 1:])


def pairs():
    """Return regression samples that have two input tensors each."""
    first, second = torch.randn(2, 40, 3, generator=torch.Generator().manual_seed(0))
    return [((x, y), (x * y).sum()) for x, y in zip(first, second, strict=True)]


class Pairs(Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return pairs()[index]


class Product(nn.Module):
    def __init__(self):
        super().__init__()
        self.factors = nn.Parameter(torch.zeros(3))

    def forward(self, first, second):
        return (self.factors * first * second).sum(1)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 4), nn.ReLU(), nn.Linear(4, 2))

    def forward(self, input_ids, attention_mask):
        return self.layers((input_ids * attention_mask).float())


class Regression(Task):
    def loss(self, outputs, batch):
        return functional.mse_loss(outputs, batch[1])

    def metrics(self, outputs, batch):
        return {"absolute_error": (outputs - batch[1]).abs().sum()}


class EverySample(Regression):
    def loss(self, outputs, batch):
        return (outputs - batch[1]).square()


class EveryError(Regression):
    def metrics(self, outputs, batch):
        return {"absolute_error": (outputs - batch[1]).abs()}


class Largest(Regression):
    def metrics(self, outputs, batch):
        return {"largest": outputs.topk(3).values.sum()}  # fails in the check before training, which uses two samples


tokenizer = SimpleNamespace(
    encode=lambda text: SimpleNamespace(ids=[*text.encode()]),
    decode=lambda ids: bytes(ids).decode().upper(),
)
"""A tokenizer whose `encode` returns an object instead of a list, as in the `tokenizers` library."""


def trained(*overrides: str, steps: int = 30):
    """Train, and return the metrics of the last five steps and of the test set."""
    run = load("text.yaml", overrides, RunConfig).config
    samples, device = data.build(run.data), torch.device("cpu")
    model, task = build_initial_model(run, samples, device), tasks.build(run.task, samples)
    local = SoloTrainer(run, model, training_batches(run, samples, (0, 0), 1), device, task=task)
    for step in range(steps):
        if step == steps - 5:
            local.state.figures()
        local.step_at(step)
    return local.state.figures(), evaluate(task, model, samples.test_batches())


@pytest.mark.slow
# torch normally hides this by replacing `showwarning`.
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")
def test_the_loss_of_a_compiled_language_model_is_compiled_too(monkeypatch):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph.code)
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    trained("train.compile=true", steps=2)
    assert any("cross_entropy" in code for code in graphs)


def test_label_smoothing_and_class_weights_change_only_the_training_loss():
    torch.manual_seed(0)
    logits, targets = torch.randn(6, 3), torch.tensor([0, 1, 2, 0, 1, 0])
    weights = [1.0, 2.0, 0.5]
    task = Classification(ClassificationConfig(label_smoothing=0.1, class_weights=weights))
    expected = functional.cross_entropy(logits, targets, torch.tensor(weights), label_smoothing=0.1)
    torch.testing.assert_close(task.loss(logits, (None, targets)), expected)
    assert torch.equal(
        task.test_loss(logits, (None, targets)), functional.cross_entropy(logits, targets, reduction="sum")
    )


@pytest.mark.slow
def test_language_model_trains_and_generates_text(capsys, tmp_path):
    loaded, directory = load("text.yaml", [], RunConfig), RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)
    Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
    directory.release()
    summary = json.loads(directory.summary.read_text())
    assert summary["loss"] < 1 and "accuracy" not in summary
    assert summary["perplexity"] == pytest.approx(math.exp(summary["loss"]))
    assert summary["bits_per_byte"] == pytest.approx(summary["loss"] / math.log(2))
    assert lines(directory.metrics)[0]["test_perplexity"] > summary["perplexity"]
    assert {"loss", "perplexity", "bits_per_byte"} <= lines(tmp_path / "run/workers/0/metrics.jsonl")[0].keys()
    assert main.main(["sample", "run", "abcdefghijkl", "--length", "8", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == "abcdefghijklmnopqrst\n"
    assert main.main(["sample", "run", "abc", "--seed", "1"]) == 0
    first = capsys.readouterr().out
    assert main.main(["sample", "run", "abc", "--seed", "1"]) == 0
    assert capsys.readouterr().out == first
    refused = {"TEXT: got token ids": [""], "--length: got 0": ["a", "--length", "0"]}
    refused["--seed: got 9223372036854775808"] = ["a", "--seed", str(2**63)]
    for says, arguments in refused.items():
        assert main.main(["sample", "run", *arguments]) == 2
        assert says in capsys.readouterr().err


def test_sampling_is_limited_to_byte_ids_and_rejects_diverged_model(capsys, tmp_path):
    """The model has more logits than there are byte values, as transformers models may."""
    model = "model={name: 'torch.nn:Embedding', num_embeddings: 256, embedding_dim: 300}"
    directory, weights = RunDirectory(tmp_path / "run"), torch.zeros(256, 300)
    directory.prepare(load("text.yaml", [model], RunConfig), workers=1)
    directory.release()
    weights[:, ord("z")], weights[:, 299] = 1, 2
    save_file({"weight": weights}, directory.final / "model.safetensors")
    assert main.main(["sample", "run", "abc", "--length", "3", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == "abczzz\n"
    assert main.main(["sample", "run", "abc", "--length=3", "--temperature=0", f"--tokenizer={HERE}:tokenizer"]) == 0
    assert capsys.readouterr().out == "ABCZZZ\n"
    save_file({"weight": weights * math.nan}, directory.final / "model.safetensors")
    assert main.main(["sample", "run", "abc"]) == 2
    assert "its training has diverged" in capsys.readouterr().err


class Large(nn.Embedding):
    """A model that does not fit in GPU memory."""

    def to(self, device):
        if torch.device(device).type == "cuda":
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().to(device)


@pytest.mark.parametrize("option", [f"model.name={HERE}:Large", "run.device=cpu"])
def test_sampling_uses_cpu_if_gpu_is_full_or_not_requested(capsys, tmp_path, monkeypatch, option):
    gpu = device_assignment.Accelerators("cuda", {0: "H200"})
    monkeypatch.setattr(device_assignment, "find_accelerators", lambda: gpu)
    model = "model={name: 'torch.nn:Embedding', num_embeddings: 256, embedding_dim: 256}"
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(load("text.yaml", [model, option], RunConfig), workers=1)
    directory.release()
    save_file({"weight": torch.eye(256)}, directory.final / "model.safetensors")
    assert main.main(["sample", "run", "abc", "--length=3", "--temperature=0"]) == 0
    assert capsys.readouterr().out == "abcccc\n"


@pytest.mark.slow
def test_transformers_models_train_on_text_and_dict_batches():
    pytest.importorskip("transformers")
    size = "n_layer: 1, n_head: 2, n_embd: 16, vocab_size"
    _, found = trained(f"model={{name: 'transformers:GPT2LMHeadModel', {size}: 256}}")
    assert found["bits_per_byte"] < 5
    model = f"model={{name: 'transformers:GPT2LMHeadModel', {size}: 20}}"
    _, found = trained(f"data={{name: '{HERE}:Sentences', labels: next, batch_size: 8}}", model)
    assert found["perplexity"] < 8 and "bits_per_token" in found
    model = f"model={{name: 'transformers:GPT2ForSequenceClassification', pad_token_id: 0, {size}: 20}}"
    _, found = trained(f"data={{name: '{HERE}:Sentences', batch_size: 8}}", model)
    assert found.keys() == {"loss", "accuracy"} and found["loss"] < 0.7
    trained(f"model={{name: 'transformers:GPT2LMHeadModel', attn_implementation: eager, {size}: 256}}", steps=1)
    with pytest.raises(ValueError, match=r"GPT2LMHeadModel has no option 'n_layers'; did you mean 'n_layer'"):
        trained("model={name: 'transformers:GPT2LMHeadModel', n_layers: 1}")
    with pytest.raises(
        ValueError,
        match=r"got a model with a vocabulary of 20 tokens, expected at least 256 for this data; set model\.vocab_size",
    ):
        trained(f"model={{name: 'transformers:GPT2LMHeadModel', {size}: 20}}")


def test_a_custom_task_trains_a_model_with_several_inputs():
    custom = f"data={{name: '{HERE}:Pairs', batch_size: 8}}", f"model={{name: '{HERE}:Product'}}", "optimizer.lr=0.1"
    trained_figures, found = trained(*custom, f"task={{name: '{HERE}:Regression'}}")
    assert found["loss"] < 0.1
    assert found.keys() == trained_figures.keys() - {"samples", "data_wait_fraction"} == {"loss", "absolute_error"}
    with pytest.raises(ValueError, match=r"EverySample.loss returned shape \[2\], expected a scalar tensor"):
        trained(*custom, f"task={{name: '{HERE}:EverySample'}}")
    with pytest.raises(ValueError, match=r"EveryError returned shape \[2\] for 'absolute_error', expected a scalar"):
        trained(*custom, f"task={{name: '{HERE}:EveryError'}}")
    assert "largest" in trained(*custom, f"task={{name: '{HERE}:Largest'}}", steps=1)[1]
    with pytest.raises(ValueError, match=r"got targets of type float32 .* custom task"):
        trained(*custom)


class Unmeasured(Regression):
    def test_loss(self, outputs, batch):
        return {2: torch.tensor(0.0)}[len(outputs)]  # passes the check before training (two samples), then fails


@pytest.mark.parametrize(("method", "over"), [("gosgd", True), ("downpour", False)])
def test_gossip_job_is_marked_finished_even_if_final_evaluation_fails(tmp_path, method, over):
    """A restarted gossip worker would overwrite the final model with its local weights.

    A server-based job need not be marked, because the server still has the central weights.
    """
    custom = f"data={{name: '{HERE}:Pairs', batch_size: 8}}", f"model={{name: '{HERE}:Product'}}"
    options = [*custom, f"task={{name: '{HERE}:Unmeasured'}}", "train.steps=3", f"exchange.method={method}"]
    loaded, directory = load("text.yaml", options, RunConfig), RunDirectory(tmp_path / "run")
    directory.prepare(loaded, workers=1)
    worker = Runner(loaded.config, directory, Job.from_environment(), resume=False)
    with pytest.raises(KeyError):
        worker.work()
    directory.release()
    assert (directory.final / "model.safetensors").is_file()
    assert (worker.loop.exchange.status.job_phase == JobPhase.OVER) == over
    worker.loop.exchange.abandon()


@pytest.mark.slow
def test_multi_input_model_trains_but_is_rejected_by_features_needing_one_input_tensor(capsys):
    custom = f"data={{name: '{HERE}:Sentences', batch_size: 8}}", f"model={{name: '{HERE}:Net'}}", "train.steps=2"
    assert main.main(["train", "text.yaml", *custom, "regularizers=[{name: vcl}]", "run.dir=run"]) == 0
    assert main.main(["analyze", "run"]) == 2
    assert "run: cannot analyze samples with several inputs, expected one input tensor" in capsys.readouterr().err
    assert main.main(["train", "text.yaml", "--dry-run", *custom, "regularizers=[{name: mutual_information}]"]) == 2
    assert "mutual_information: got a model with several inputs" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("override", "says"),
    [
        ("model={name: mlp}", "model 'mlp' needs samples with one class each, got data 'text' for language_model"),
        ("data={name: digits}", "model 'gpt' needs text or tokens, got data 'digits' for classification"),
        ("regularizers=[{name: reve}]", "for a language model: REVE needs one class for each sample"),
        ("model.heads=3", "model.width 16, expected a multiple of model.heads = 3"),
        ("model.context=8", "model.context 8, expected at least data.context = 16"),
        (
            "model={name: 'torch.nn:Embedding', num_embeddings: 256, embedding_dim: 9}",
            r"expected logits \[2, 16, 256\]",
        ),
        (f"data={{name: '{HERE}:next_tokens'}}", "data.classes: got null, expected the number of token ids for model"),
        ("task={name: 'torch.nn:Identity'}", "is a Identity, expected a subclass of gosgd.trainers.tasks.Task"),
        ("task={name: classification}", "got [2, 16, 256] from the model for 2 samples, expected logits [2, 256]"),
        ("task={name: classification, class_weights: [1.0]}", "got 1 weights, expected one for each of 256"),
    ],
)
def test_incompatible_task_model_and_data_are_rejected(override, says, capsys):
    assert main.main(["train", "text.yaml", "--dry-run", override]) == 2
    error = capsys.readouterr().err
    assert says.replace("\\", "") in error and error.count("\n") == 1


def test_a_batch_without_labels_does_not_count_in_the_loss_of_a_language_model():
    task = LanguageModel(LanguageModelConfig(), SimpleNamespace(classes=20, bytes_per_token=None))
    masked = {"input_ids": torch.zeros(2, 4, dtype=torch.long), "labels": torch.full((2, 4), IGNORE_INDEX)}
    outputs = SimpleNamespace(loss=torch.tensor(math.nan))  # transformers returns NaN for such a batch
    assert (float(task.test_loss(outputs, masked)), int(task.count(masked))) == (0.0, 0)


def sixteen_bits(shape, classes):
    return nn.Sequential(nn.Embedding(classes, 8), nn.Linear(8, classes)).bfloat16()


def test_half_precision_weights_train_under_autocast():
    trained(f"model={{name: '{HERE}:sixteen_bits'}}", "train.precision=bf16", steps=1)


class OnlySixteenBits(nn.Module):
    """A model with a kernel that supports only 16-bit dtypes, like FlashAttention."""

    def __init__(self, shape, classes):
        super().__init__()
        self.embedding, self.head = nn.Embedding(classes, 8), nn.Linear(8, classes)

    def forward(self, tokens):
        assert torch.is_autocast_enabled("cpu"), "the kernel only supports fp16 and bf16"
        return self.head(self.embedding(tokens))


def test_half_precision_only_model_is_validated_trained_and_evaluated():
    given = ["train.precision=bf16", "train.steps=4", "run.eval_every=2", "run.dir=run"]
    given.append("regularizers=[{name: vcl, layers: [head]}]")
    assert main.main(["train", "text.yaml", f"model={{name: '{HERE}:OnlySixteenBits'}}", *given]) == 0


def test_model_to_be_sharded_skips_cpu_forward_pass(monkeypatch):
    run = load("text.yaml", [f"model={{name: '{HERE}:sixteen_bits'}}"], RunConfig).config
    samples = data.build(run.data)
    samples.device = torch.device("cuda")
    monkeypatch.setattr(samples, "example", None)
    build_initial_model(run, samples, torch.device("cpu"))


@pytest.mark.parametrize(("classes", "top_k", "k"), [(100, None, 5), (10, 3, 3)])
def test_top_k_accuracy_matches_scikit_learn(classes, top_k, k):
    from sklearn.metrics import top_k_accuracy_score

    logits, targets = torch.randn(300, classes), torch.arange(300) % classes
    task = Classification(ClassificationConfig(top_k=top_k), SimpleNamespace(task="classification", classes=classes))
    correct = task.metrics(logits, (None, targets))[f"top{k}_accuracy"]
    assert correct == top_k_accuracy_score(targets.numpy(), logits.numpy(), k=k, normalize=False)
