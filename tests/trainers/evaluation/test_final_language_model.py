"""`gosgd sample` and `gosgd merge` need only the final/ folder, even if it has been moved."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from support.tiny_pretrained import TEXTS, chat, make_model, write_lines

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli.main import main
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
GPT = ["model={name: gpt, layers: 1, heads: 1, width: 8}", "data.context=8"]
LORA = ["model.lora=2", "data.path=chat.jsonl"]
PROMPT = [{"role": "user", "content": "Ask 3?"}]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    make_model("tiny")
    write_lines(Path("corpus.jsonl"), [{"text": text} for text in TEXTS])
    write_lines(Path("chat.jsonl"), map(chat, range(20)))
    np.save("ids.npy", np.arange(1000) % 50)


def train(*overrides):
    small = ["model.path=tiny", "train.steps=4", "optimizer.lr=3e-2", "run={workers: 1, tensorboard: false}"]
    loaded, directory = load("finetune", [*small, *overrides], RunConfig), RunDirectory("run")
    directory.prepare(loaded, workers=1)
    Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
    directory.release()


def sample(capsys, folder, prompt, *options):
    capsys.readouterr()
    assert main(["sample", folder, prompt, "--length=6", *options]) == 0
    return capsys.readouterr().out


def from_pretrained(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, use_kernels=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "prompt"),
    [
        ([], "Café"),
        (LORA, "Ask 3?"),
        (GPT, "Café"),
        ([*GPT, "data.tokenizer=tiny"], "Café"),
        ([*GPT, "data={name: tokens, path: ids.npy, context: 8}"], "1 2 3"),
        (["model={name: 'transformers:GPT2LMHeadModel', n_layer: 1, n_head: 1, n_embd: 8, vocab_size: 256}"], "Café"),
    ],
    ids=["full", "lora", "bytes", "tokenizer", "ids", "class"],
)
def test_sampling_from_copied_final_directory_needs_no_training_data(overrides, prompt, capsys, monkeypatch):
    train(*overrides)
    expected = sample(capsys, "run", prompt)
    assert expected.startswith(prompt) == (overrides != LORA)
    for name in ("corpus.jsonl", "chat.jsonl", "ids.npy"):
        Path(name).unlink()
    if overrides != LORA:
        shutil.rmtree("tiny")
    monkeypatch.chdir("..")
    shutil.copytree("project/run/final", "copy")
    for folder in ("project/run", "project/run/final", "copy"):
        assert sample(capsys, folder, prompt) == expected


def test_sampling_custom_model_needs_run_directory_but_no_training_data(capsys):
    train("model={name: 'torch.nn:Embedding', num_embeddings: 256, embedding_dim: 256}")
    Path("corpus.jsonl").unlink()
    assert sample(capsys, "run", "abc").startswith("abc")
    shutil.copytree("run/final", "copy")
    assert main(["sample", "copy", "abc"]) == 2
    assert "pass the run directory" in capsys.readouterr().err


@pytest.mark.slow
def test_sampling_legacy_model_needs_no_training_data(capsys):
    train(*LORA)
    expected = sample(capsys, "run", "Ask 3?")
    weights = "run/final/adapter_model.safetensors"
    save_file({name: tensor.clone() for name, tensor in load_file(weights).items()}, weights)
    assert sample(capsys, "run", "Ask 3?") == expected
    Path("chat.jsonl").unlink()
    assert main(["sample", "run", "Ask 3?", "--length=6"]) == 0
    out, err = capsys.readouterr()
    assert out == expected
    assert "TEXT is taken as a chat message" in err
    assert sample(capsys, "run", "Ask 3?", "--as=beginning").startswith("Ask 3?")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(tie_word_embeddings|tied).*")  # warnings from peft
@pytest.mark.parametrize("targets", ["null", "[q_proj, lm_head]", "[embed_tokens]"])
@pytest.mark.in_ci("?q_proj, lm_head]", "?embed_tokens]")
def test_merged_model_matches_base_model_with_lora_adapter(targets, capsys):
    train(f"model.lora={{rank: 2, targets: {targets}}}", "data.path=chat.jsonl")
    tokenizer = transformers.AutoTokenizer.from_pretrained("tiny")
    ids = tokenizer.apply_chat_template(PROMPT, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    before = from_pretrained("tiny")(**ids).logits
    expected = peft.PeftModel.from_pretrained(from_pretrained("tiny"), "run/final")(**ids).logits
    assert (expected - before).abs().max() > 0.01
    text = sample(capsys, "run", "Ask 3?")

    assert main(["merge", "run", "models/merged"]) == 0
    shutil.rmtree("tiny")
    shutil.rmtree("run")
    assert [path.name for path in Path("models").iterdir()] == ["merged"]
    assert not list(Path("models/merged").glob("adapter*"))
    torch.testing.assert_close(from_pretrained("models/merged")(**ids).logits, expected, atol=1e-4, rtol=1e-4)
    assert transformers.AutoTokenizer.from_pretrained("models/merged").chat_template == tokenizer.chat_template
    assert sample(capsys, "models/merged", "Ask 3?") == text


def test_merge_supports_bfloat16_and_does_not_overwrite_output(capsys):
    train(*LORA)
    assert main(["merge", "run/final", "merged", "--dtype=bfloat16"]) == 0
    assert {tensor.dtype for tensor in load_file("merged/model.safetensors").values()} == {torch.bfloat16}
    assert json.loads(Path("merged/config.json").read_text())["dtype"] == "bfloat16"
    refused = {"which exists": ["run", "tiny"], "expected an adapter": ["merged", "new"], "finished run": [".", "new"]}
    for says, arguments in refused.items():
        assert main(["merge", *arguments]) == 2
        assert says in capsys.readouterr().err
    Path("tiny").rename("moved")
    assert main(["merge", "run", "new"]) == 2
    assert "the base model of run/final: found no folder" in capsys.readouterr().err
    assert not Path("new").exists()


def test_sample_rejects_sequence_classification_model(capsys):
    """Loading it as a language model would silently use its embedding as the output layer."""
    directory = RunDirectory("run")
    directory.prepare(load("digits", [], RunConfig), workers=1)
    directory.release()
    transformers.AutoModelForSequenceClassification.from_pretrained("tiny").save_pretrained("run/final")
    transformers.AutoTokenizer.from_pretrained("tiny").save_pretrained("run/final")
    assert main(["sample", "run", "abc", "--length=1"]) == 2
    assert "with a LlamaForSequenceClassification, expected a causal language model" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("marker", ["<|stop|>", "<|start|>"], ids=["several tokens", "a special token"])
def test_generation_stops_at_end_of_turn_token_of_chat_template(marker, capsys):
    Path("own.jinja").write_text("{% for m in messages %}{{ m.content }}" + marker + "\n{% endfor %}")
    write_lines(Path("same.jsonl"), [{"messages": [*PROMPT, {"role": "assistant", "content": "No."}]}] * 20)
    train("data.path=same.jsonl", "data.chat_template=own.jinja", "train.steps=60", "optimizer.lr=1e-2")
    assert sample(capsys, "run", "Ask 3?", "--temperature=0", "--length=30") == "No.\n"
