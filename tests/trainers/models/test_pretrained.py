"""Fine-tuning: tokenizers, chats, LoRA, the final folder, and models that cannot be used."""

import json
import math
import shutil
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import torch
from support import commands
from support.ports import free_port
from support.run_files import lines
from support.tiny_pretrained import TEXTS, chat, make_model, make_tokenizer, write_lines
from torch.nn import functional

import gosgd
from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.launch.cli.main import main
from gosgd.trainers import data as datasets
from gosgd.trainers import tasks
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner

transformers = pytest.importorskip("transformers")
hub_utils = pytest.importorskip("huggingface_hub.utils")
CUSTOM = "model={name: 'transformers:AutoModelForCausalLM.from_pretrained', pretrained_model_name_or_path: tiny}"


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(autouse=True)
def here(tiny, tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny, "tiny")
    write_lines(Path("corpus.jsonl"), [{"text": text} for text in TEXTS])
    write_lines(Path("chat.jsonl"), map(chat, range(20)))


def loaded(*overrides):
    small = ["model.path=tiny", "train.steps=4", "optimizer.lr=1e-2", "run={workers: 1, tensorboard: false}"]
    return load("finetune", [*small, *overrides], RunConfig)


def test_long_documents_are_tokenized_identically_to_model_tokenizer():
    texts = [" ".join(TEXTS * 30), *TEXTS]
    write_lines(Path("corpus.jsonl"), [{"text": text} for text in texts])
    data = datasets.build(loaded().config.data)
    expected = [one for text in texts for one in data.tokenizer.encode(text + "<|end|>")]
    assert [*data._train, *data._test] == expected
    assert data.shape == (64,)
    assert data.bytes_per_token == pytest.approx(len("".join(texts).encode()) / len(expected), rel=0.05)


def test_only_the_answers_of_a_chat_are_targets():
    data = datasets.build(loaded("data.path=chat.jsonl", "data.context=100").config.data)
    _, targets = next(data.test_batches())
    answers = [data.tokenizer.decode(row[row >= 0]) for row in targets]
    assert answers == [f"Café {number}.<|end|>No.<|end|>" for number in (18, 19)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        [],
        ["model.lora=2", "model.gradient_checkpointing=true", "data.path=chat.jsonl"],
        [CUSTOM, "data.context=16"],
        ["model={name: 'transformers:GPT2LMHeadModel', n_layer: 1, n_head: 1, n_embd: 8, vocab_size: 256}"],
    ],
    ids=["full", "lora", "function", "class"],
)
def test_transformers_loads_the_final_folder_with_the_reported_loss(overrides, capsys):
    given, directory = loaded(*overrides), RunDirectory(Path("run"))
    directory.prepare(given, workers=1)
    worker = Runner(given.config, directory, Job.from_environment(), resume=False)
    worker.work()
    directory.release()
    is_lora = "model.lora=2" in overrides
    assert Path("run/final/adapter_model.safetensors").exists() == is_lora
    assert Path("run/final/model.safetensors").exists() != is_lora
    model = transformers.AutoModelForCausalLM.from_pretrained("run/final", use_kernels=False)
    tokenizer = transformers.AutoTokenizer.from_pretrained("run/final")
    own = worker.components.evaluator._data.tokenizer
    assert tokenizer.encode(TEXTS[0]) == (own.encode(TEXTS[0]) if own else list(TEXTS[0].encode()))
    inputs, targets = map(torch.cat, zip(*worker.components.evaluator._data.test_batches(), strict=True))
    loss = functional.cross_entropy(model(inputs).logits.flatten(0, 1), targets.flatten()).item()
    summary = json.loads(directory.summary.read_text())
    assert summary["loss"] == pytest.approx(loss, abs=1e-4)
    assert summary["bits_per_byte"] == pytest.approx(
        loss / math.log(2) / worker.components.evaluator._data.bytes_per_token, abs=1e-3
    )
    evaluations = lines(directory.metrics)
    assert [line["step"] for line in evaluations] == ([0, 4] if "GPT2" not in str(overrides) else [4])
    if len(evaluations) == 2:
        base = transformers.AutoModelForCausalLM.from_pretrained("tiny", use_kernels=False)
        before = functional.cross_entropy(base(inputs).logits.flatten(0, 1), targets.flatten()).item()
        assert evaluations[0]["test_loss"] == pytest.approx(before, abs=1e-4)
    assert main(["sample", "run", "Café number", "--length", "3"]) == 0
    assert capsys.readouterr().out.startswith("Café number") != is_lora


def test_the_loss_of_bfloat16_logits_is_not_rounded():
    run = loaded().config
    data = datasets.build(run.data)
    task, batch = tasks.build(run.task, data), next(data.test_batches())
    logits = torch.randn(*batch[1].shape, data.classes, generator=torch.Generator().manual_seed(0)).bfloat16()
    exact = functional.cross_entropy(logits.double().flatten(0, 1), batch[1].flatten()).item()
    assert task.loss(logits, batch).item() == pytest.approx(exact, rel=1e-5)
    assert task.test_loss(logits, batch).item() == pytest.approx(exact * batch[1].numel(), rel=1e-5)


# A rank-2 adapter is scaled by 64. At higher learning rates it overshoots, depending on timing and sample order.
LORA = ["model.lora=2", "optimizer.lr=1e-3"]
LORA_BFLOAT16 = [*LORA, "model.dtype=bfloat16"]
JOBS = {
    "shards": ["train.shard=2"],
    "shards-lora-bfloat16": ["train.shard=2", *LORA_BFLOAT16, "data.path=chat.jsonl"],
    "lora-bfloat16": LORA_BFLOAT16,
    "fully_sync": ["exchange={method: fully_sync}", *LORA_BFLOAT16],
    "persyn": ["exchange={method: persyn, tau: 2}", *LORA],
    "easgd": ["exchange={method: easgd, tau: 2}"],
    "downpour": ["exchange={method: downpour}", *LORA],
}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("job", JOBS)
@pytest.mark.in_ci("shards-lora-bfloat16")
def test_two_worker_finetuning_lowers_loss_of_exported_model(job, request):
    small = ["model.path=tiny", "train.steps=6", "optimizer.lr=1e-2", "run.dir=run", "run.tensorboard=false"]
    command = ["train", "finetune", *small, *JOBS[job]]
    if job == "lora-bfloat16":  # in one case, the launcher and workers import the libraries instead of preloading them
        assert commands.main(command) == 0
    else:
        request.getfixturevalue("with_libraries")(Path.cwd(), commands.gosgd, command)
    data = datasets.build(loaded(*(key for key in JOBS[job] if key.startswith("data."))).config.data)
    inputs, targets = map(torch.cat, zip(*data.test_batches(), strict=True))

    def loss_of(folder):
        # Use the job's dtype. In float32, the loss would differ by bfloat16 rounding errors, which vary from run to
        # run.
        dtype = torch.bfloat16 if "model.dtype=bfloat16" in JOBS[job] else torch.float32
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=dtype, use_kernels=False)
        return functional.cross_entropy(model(inputs).logits.float().flatten(0, 1), targets.flatten()).item()

    reported = json.loads(Path("run/final/summary.json").read_text())["loss"]
    assert loss_of("run/final") == pytest.approx(reported, abs=4e-3 if "model.dtype=bfloat16" in JOBS[job] else 1e-4)
    assert reported < loss_of("tiny") - 0.005


def dry_run(capsys, *overrides):
    capsys.readouterr()
    code = main(["train", "finetune", "model.path=tiny", "train.steps=20", *overrides, "--dry-run"])
    return code, capsys.readouterr().err


@pytest.mark.slow
def test_mismatched_tokenizer_stops_the_job(capsys):
    make_tokenizer(280).save_pretrained("other")
    for overrides in (
        [CUSTOM, "data.context=16"],
        ["data.tokenizer=bytes", "data.context=16"],
        ["data.tokenizer=other", "data.context=16"],
    ):
        code, said = dry_run(capsys, *overrides)
        assert code == 2, said
        assert "instead of the ids of its own tokenizer; set data.tokenizer=" in said
        assert dry_run(capsys, *overrides, "run.allow=[wrong_tokenizer]")[0] == 0
    for overrides in (["model.lora=true"], ["model={name: gpt}", "data.tokenizer=tiny"]):
        code, said = dry_run(capsys, *overrides)
        assert code == 0
        assert "warning" not in said


def use_local_hub(monkeypatch, port):
    url = f"http://127.0.0.1:{port}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
    for module in ("constants", "file_download"):  # before huggingface_hub 1.0, `file_download` has its own copy
        monkeypatch.setattr(f"huggingface_hub.{module}.HUGGINGFACE_CO_URL_TEMPLATE", url, raising=False)


def test_invalid_pretrained_model_settings_are_rejected(capsys, monkeypatch):
    def refused(*overrides):
        code, said = dry_run(capsys, *overrides)
        assert code == 2
        assert len(said.splitlines()) <= 2
        return said

    assert "start from random weights" in refused("model={name: 'transformers:GPT2LMHeadModel', name_or_path: tiny}")
    assert "expected at most 64" in refused("data.context=65")
    assert "expected some of down_proj" in refused("model.lora.targets=[nothing]")
    config = json.loads(Path("tiny/config.json").read_text())
    Path("tiny/config.json").write_text(json.dumps(config | {"num_hidden_layers": 3}))
    assert "which would be random" in refused()
    remote = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}}
    Path("tiny/config.json").write_text(json.dumps(config | remote))
    assert "trust_remote_code=true" in refused()
    Path("tiny/config.json").write_text(json.dumps(config))
    Path("tiny/model.safetensors").write_bytes(b"cut")
    assert "cannot be loaded" in refused()
    with free_port() as port:
        use_local_hub(monkeypatch, port)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        assert "the Hub cannot be reached" in refused("model.path=nobody/nothing")
    monkeypatch.setitem(sys.modules, "transformers", None)
    assert "[hub]" in refused()


@pytest.mark.parametrize(
    ("kind", "says"),
    [("T5", "an encoder-decoder model"), ("Bart", "an encoder-decoder model"), ("DistilBert", "a model")],
)
def test_non_causal_lm_is_rejected_before_loading_weights(kind, says, capsys):
    getattr(transformers, f"{kind}Config")().save_pretrained("tiny")
    Path("tiny/model.safetensors").unlink()
    code, said = dry_run(capsys)
    assert code == 2
    assert f"got tiny, {says} of the type {kind.lower()}, expected a causal language model" in said


def test_existing_adapter_uses_context_length_and_tokenizer_of_base_model(capsys):
    peft = pytest.importorskip("peft")
    base = transformers.AutoModelForCausalLM.from_pretrained("tiny", use_kernels=False)
    peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")).save_pretrained("adapter")
    for _ in ("without a tokenizer", "with one"):
        code, said = dry_run(capsys, "model.path=adapter", "data.path=chat.jsonl")
        assert code == 0, said
        assert "context 64" in said
        make_tokenizer().save_pretrained("adapter")


@pytest.mark.parametrize("corpus", ["corpus.jsonl", "chat.jsonl"])
def test_moe_router_loss_matches_transformers(corpus):
    sizes = {"hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.MixtralConfig(
        vocab_size=300, num_key_value_heads=2, output_router_logits=True, router_aux_loss_coef=0.5, **sizes
    )
    model = transformers.MixtralForCausalLM(config)
    data = datasets.build(loaded(f"data.path={corpus}").config.data)
    task, (inputs, targets) = tasks.build(None, data), next(data.train_eval_batches())
    # Every chat ends with an answer, so what follows the last target is padding.
    mask = torch.tensor([[at <= max(torch.nonzero(row >= 0)) for at in range(len(row))] for row in targets])
    expected = model(inputs, attention_mask=mask.long(), labels=targets, shift_labels=targets)
    outputs = task.forward(model, (inputs, targets))
    loss = task.loss(outputs, (inputs, targets))
    torch.testing.assert_close(loss, expected.loss)
    gates = [weight for name, weight in model.named_parameters() if name.endswith(".gate.weight")]
    torch.testing.assert_close(*(torch.autograd.grad(one, gates) for one in (loss, expected.loss)))
    held_out = task.test_loss(outputs, (inputs, targets)) / task.count((inputs, targets))
    torch.testing.assert_close(held_out, expected.loss - 0.5 * expected.aux_loss)


class RefusingHub(BaseHTTPRequestHandler):
    """Responds like the Hugging Face Hub to a request without an access token."""

    def do_HEAD(self):
        self.send_response(401)
        self.send_header("X-Error-Code", "GatedRepo" if "/gated/" in self.path else "RepoNotFound")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.mark.parametrize(("name", "fix"), [("gated", "accept its terms"), ("unknown", "check the spelling")])
def test_inaccessible_hub_model_reports_suggested_fix(name, fix, capsys, monkeypatch):
    with HTTPServer(("127.0.0.1", 0), RefusingHub) as server:
        use_local_hub(monkeypatch, server.server_port)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        if hasattr(hub_utils, "reset_sessions"):  # before huggingface_hub 1.0, a session created offline stays offline
            hub_utils.reset_sessions()
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            code, said = dry_run(capsys, f"model.path=owner/{name}")
        finally:
            server.shutdown()
            thread.join()
    assert code == 2
    assert len(said.splitlines()) <= 2
    assert f"got owner/{name}, which is" in said
    assert fix in said


@pytest.mark.slow
def test_reloaded_best_and_final_adapters_reproduce_logged_loss():
    given = loaded(
        "model.lora=2", "train.monitor={metric: loss, mode: max}", "run.eval_every=1", "run.eval_samples=null"
    )
    directory = RunDirectory(Path("run"))
    directory.prepare(given, workers=1)
    Runner(given.config, directory, Job.from_environment(), resume=False).work()
    directory.release()
    run = gosgd.open_run("run")
    assert run.evaluate()["loss"] == pytest.approx(run.summary["loss"])
    assert run.evaluate(best=True)["loss"] == pytest.approx(max(line["test_loss"] for line in run.metrics))
    assert run.metrics[0]["test_loss"] > run.summary["loss"]
