"""For every recipe, the command line that started a run also resumes it, without a warning."""

import json
import pickle
from pathlib import Path

import numpy as np
import pytest
import yaml
from support.commands import gosgd, main
from support.idx_format import idx
from support.run_files import lines, warnings_in
from support.tiny_pretrained import TEXTS, make_model, write_lines

from benchmarks.common import synthetic_images
from gosgd.configs.loader import recipe_path, recipes
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.trainers.run_files.run_directory import RunDirectory

pytestmark = pytest.mark.usefixtures("job")
DRAW = np.random.RandomState(0)


def write_idx_files():
    Path("data").mkdir()
    for part in ("train", "t10k"):
        Path(f"data/{part}-images-idx3-ubyte").write_bytes(idx(DRAW.randint(0, 256, (40, 28, 28))))
        Path(f"data/{part}-labels-idx1-ubyte").write_bytes(idx(np.arange(40) % 10))
    return []


def write_cifar10():
    Path("data").mkdir()
    for name in [*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]:
        batch = {"data": DRAW.randint(0, 256, (10, 3072), np.uint8), "labels": list(range(10))}
        Path("data", name).write_bytes(pickle.dumps(batch, 2))
    return ["optimizer.schedule.warmup=2"]


SMALL_GPT = ["model.layers=1", "model.heads=1", "model.width=8", "data.context=8", "optimizer.schedule.warmup=2"]


def write_text():
    Path("novel.txt").write_text(" ".join(TEXTS))
    return ["data.path=novel.txt", *SMALL_GPT]


def write_tokens():
    DRAW.randint(0, 300, 2000, np.uint16).tofile("train.bin")
    return ["data.vocab_size=300", "train.compile=false", *SMALL_GPT]


def write_model_and_corpus():
    pytest.importorskip("peft")
    write_lines(Path("corpus.jsonl"), [{"text": text} for text in TEXTS])
    return [f"model.path={make_model('tiny')}", "model.lora=true", "optimizer.schedule.warmup=2"]


def write_model_and_images():
    pytest.importorskip("transformers")
    synthetic_images.write_small_resnet(Path("tiny"))
    synthetic_images.write_tiny_imagenet(Path("images"))
    return ["model.path=tiny", "data.root=images/train", "data.batch_size=2"]


PREPARATIONS = {
    "cifar10": write_cifar10,
    "fashion_mnist": write_idx_files,
    "mnist": write_idx_files,
    "gpt": write_text,
    "gpt2": write_tokens,
    "finetune": write_model_and_corpus,
    "finetune_images": write_model_and_images,
}
"""For each recipe, a function that writes its input files and returns the overrides that make it small."""


@pytest.mark.slow
@pytest.mark.parametrize("recipe", recipes())
@pytest.mark.in_ci("digits", "gpt")
def test_recipe_resumes_with_its_original_command_line(recipe, capsys, request):
    def train(steps):
        """Run the command up to `steps` steps, and return its log output."""
        words = [*command, f"train.steps={steps}"]
        if recipe.startswith("finetune"):
            Path("output").unlink(missing_ok=True)
            return request.getfixturevalue("with_libraries")(Path.cwd(), gosgd, words)
        assert main(words) == 0
        return capsys.readouterr().err

    keys = PREPARATIONS.get(recipe, list)()
    command = ["train", recipe, *keys, "run.log_every=1", "run.tensorboard=false", "--workers=2", "--resume=auto"]
    output = train(3)
    run = Path("runs", recipe)
    before = {path: len(lines(path)) for path in run.glob("workers/*/metrics.jsonl")}
    output += train(6)
    assert not warnings_in(run, output)
    changes = [line for line in output.splitlines() if line.startswith(f"{run}: ")]
    assert changes == [f"{run}: train.steps changes from 3 to 6"]
    summary = json.loads((run / "final/summary.json").read_text())
    assert (summary["job"], summary["interrupted"], summary["steps"] >= 6) == (1, False, True)
    later = [line for path in run.glob("workers/*/metrics.jsonl") for line in lines(path)[before.get(path, 0) :]]
    assert min(line["job_step"] for line in later) >= 3


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize(
    ("started", "resumed", "expected"),
    [
        ("true", "true", (16, 128.0)),
        ("8", "8", (8, 128.0)),
        ("{rank: 4, alpha: 8}", "true", (4, 8.0)),
        ("{rank: 4, alpha: 8}", "2", (2, 8.0)),
        ("8", "false", None),
    ],
)
def test_overriding_lora_rank_on_resume_keeps_other_stored_lora_options(started, resumed, expected, in_file):
    directory = RunDirectory("runs/finetune")
    directory.prepare(read_run_config("finetune", [f"model.lora={started}"]), workers=2)
    directory.release()
    if in_file:
        config = yaml.safe_load(recipe_path("finetune").read_text().replace("5e-5", "0.00005"))
        config["model"]["lora"] = yaml.safe_load(resumed)
        Path("job.yaml").write_text(yaml.safe_dump(config))
    given = ("job.yaml", []) if in_file else ("finetune", [f"model.lora={resumed}"])
    lora = read_run_config(*given, resume="auto").config.model.lora
    assert (lora and (lora.rank, lora.alpha)) == expected


@pytest.mark.parametrize(("short", "rank"), [("true", 16), ("false", 16), ("8", 8)])
def test_lora_alpha_can_be_overridden_when_lora_is_configured_as_a_scalar(short, rank):
    lora = read_run_config("finetune", [f"model.lora={short}", "model.lora.alpha=32"]).config.model.lora
    assert (lora.rank, lora.alpha) == (rank, 32.0)


BASE = "{name: a, data: {name: digits}, model: {name: mlp}, optimizer: {name: sgd%s}, exchange: {method: none}}"
REGULARIZERS = "regularizers: [{name: shade, weight: 0.5}, {name: mean_square}]"


def start_job(*arguments):
    loaded = read_run_config(*arguments, resume="auto")
    directory = RunDirectory("runs/a")
    directory.prepare(loaded, workers=1)
    directory.release()
    return loaded.config


@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_a_key_that_is_deleted_from_the_file_gets_its_default_but_overrides_stay(is_earlier_release):
    Path("base.yaml").write_text(BASE % ", momentum: 0.75")
    Path("job.yaml").write_text(f"extends: base.yaml\nname: a\ntrain: {{steps: 1, clip: 2}}\n{REGULARIZERS}")
    start_job("job.yaml", ["optimizer.lr=0.25", "regularizers.1.weight=0.125"])
    if is_earlier_release:  # it has stored only the text of job.yaml
        RunDirectory("runs/a").update_env_file(file_keys=None)
    else:
        start_job("runs/a/config.resolved.yaml", [])
        Path("base.yaml").write_text(BASE % "")
    Path("job.yaml").write_text(
        "extends: base.yaml\nname: a\ntrain: {steps: 1}\nregularizers: [{name: mean_square}, {name: shade}]"
    )
    run, new = start_job("job.yaml", []), read_run_config("job.yaml", []).config
    assert (run.train.clip, run.optimizer.momentum) == (None, new.optimizer.momentum)
    assert [one.weight for one in run.regularizers] == [0.125, new.regularizers[1].weight]
    assert run.optimizer.lr == 0.25
