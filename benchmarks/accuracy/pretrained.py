"""Held-out loss of published models before and after `gosgd train finetune` with two workers.

`text` trains all weights on the paragraphs of a text as JSON Lines, with gossip and with `fully_sync` at equal steps.
`chat` trains a LoRA adapter on generated conversations. transformers loads the final folders and computes every loss,
so that no figure depends on gosgd's own evaluation. The models are downloaded unless they are folders.
"""

import argparse
import json
import random
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from benchmarks.common import command_line, report, train_command
from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.trainers.hub import hub_loading as hub

TASKS = ("text", "chat")
_WORKERS = 2
_HELD_OUT = 0.1
_CHATS = 200
_IGNORED = -100
"""The label of a token that transformers leaves out of the loss."""

Row = dict[str, Any]


class Sample(NamedTuple):
    """Token ids [T], and their labels [T]."""

    ids: Tensor
    labels: Tensor


def paragraphs(path: Path) -> list[Row]:
    """Return a row for each paragraph of a text."""
    return [{"text": text} for text in path.read_text().split("\n\n") if text.strip()]


def chats() -> list[Row]:
    """Return questions for different items, whose answers follow from the digits of the item's number."""
    rows = []
    for item in random.Random(0).sample(range(100, 1000), _CHATS):
        aisle, shelf, box = item // 100, item // 10 % 10, item % 10
        question = {"role": "user", "content": f"Where is item {item}?"}
        answer = {"role": "assistant", "content": f"Item {item} is in aisle {aisle}, on shelf {shelf}, in box {box}."}
        rows.append({"messages": [question, answer]})
    return rows


def text_samples(tokenizer: Any, rows: list[Row], context: int, tokens: int) -> list[Sample]:
    """Cut sequences at even distances from the documents, each of which the end token follows."""
    documents = tokenizer([row["text"] for row in rows])["input_ids"]
    ids = torch.tensor([one for document in documents for one in (*document, tokenizer.eos_token_id)])
    starts = torch.linspace(0, len(ids) - context - 1, max(1, tokens // context)).long()
    sequences = [ids[start : start + context + 1] for start in starts]
    return [Sample(sequence, sequence) for sequence in sequences]


def chat_samples(tokenizer: Any, rows: list[Row]) -> list[Sample]:
    """Label the answer of each conversation and the token that ends it."""
    samples = []
    for row in rows:
        question, answer = row["messages"]
        prompt_text = tokenizer.apply_chat_template([question], add_generation_prompt=True, tokenize=False)
        prompt = tokenizer.encode(prompt_text, add_special_tokens=False)
        reply = [*tokenizer.encode(answer["content"], add_special_tokens=False), tokenizer.eos_token_id]
        samples.append(Sample(torch.tensor(prompt + reply), torch.tensor([_IGNORED] * len(prompt) + reply)))
    return samples


def _targets(sample: Sample) -> int:
    return int((sample.labels[1:] != _IGNORED).sum())


@torch.no_grad()
def held_out_loss(path: str, samples: list[Sample]) -> float:
    """Return the mean loss of a labelled token in nats."""
    transformers = hub.require("transformers", "this benchmark")
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32, use_kernels=False)
    total = sum(model(one.ids[None], labels=one.labels[None]).loss.item() * _targets(one) for one in samples)
    return float(total / sum(map(_targets, samples)))


def _write_rows(path: Path, rows: Iterable[Row]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def measure(task: str, given: argparse.Namespace, folder: Path) -> list[dict[str, Any]]:
    """Return the loss of the published model, and that after each method."""
    tokenizer_of = hub.require("transformers", "this benchmark").AutoTokenizer.from_pretrained
    rows = paragraphs(given.text) if task == "text" else chats()
    cut = round((1 - _HELD_OUT) * len(rows))
    if task == "text":
        model, steps, methods = given.text_model, given.text_steps, ["gosgd", "fully_sync"]
        options = [f"data.context={given.context}"]
        samples = text_samples(tokenizer_of(model), rows[cut:], given.context, given.test_tokens)
    else:
        model, steps, methods = given.chat_model, given.chat_steps, ["gosgd"]
        options = ["model.lora=true"]
        samples = chat_samples(tokenizer_of(model), rows[cut:])
    options += [
        f"model.path={model}",
        f"data.path={_write_rows(folder / f'{task}.jsonl', rows[:cut])}",
        f"data.test_path={_write_rows(folder / f'{task}-held-out.jsonl', rows[cut:])}",
        f"data.batch_size={given.batch}",
        "data.test_tokens=128",  # the job's own evaluation is not used
        f"train.steps={steps}",
        "train.stop=each",
        "train.sampling=sharded",
        f"seed={given.seed}",
    ]
    shared = {"task": task, "test_tokens": sum(map(_targets, samples))}
    results = [shared | {"method": None, "steps": 0, "loss": held_out_loss(model, samples)}]
    for method in methods:
        report.progress(f"{task}: {method}")
        exchange = [] if method == "gosgd" else [f"exchange={{method: {method}}}"]
        run = folder / f"{task}-{method}"
        summary = train_command.train(load("finetune", [*options, *exchange], RunConfig).data, _WORKERS, run)
        loss = held_out_loss(str(run / "final"), samples)
        results.append(shared | {"method": method, "steps": summary["steps"], "loss": loss})
        report.progress(f"{task}: {method} has changed the loss from {results[0]['loss']:.4f} to {loss:.4f}")
    return results


def show(results: list[dict[str, Any]]) -> None:
    """Print the table."""
    lines = [
        [f"{one['task']}, {one['method'] or 'before'}", str(one["steps"]), f"{one['loss']:.4f}"] for one in results
    ]
    print(report.table(["model", "steps", "held-out loss"], lines))


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("accuracy.pretrained", __doc__)
    parser.add_argument("--tasks", type=command_line.some_of(TASKS), default=",".join(TASKS))
    parser.add_argument("--text", type=Path, metavar="FILE", help="for the task `text`, such as Tiny Shakespeare")
    parser.add_argument("--text-model", default="distilbert/distilgpt2")
    parser.add_argument("--chat-model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--text-steps", type=command_line.COUNT, default=30, help="of each worker")
    parser.add_argument("--chat-steps", type=command_line.COUNT, default=15, help="of each worker")
    parser.add_argument("--context", type=command_line.COUNT, default=64)
    parser.add_argument("--batch", type=command_line.COUNT, default=2)
    parser.add_argument("--test-tokens", type=command_line.COUNT, default=4096, help="of the task `text`")
    parser.add_argument("--seed", type=command_line.whole(0), default=0)
    given, found = command_line.begin(parser, arguments, text_steps=2, chat_steps=2, context=16, test_tokens=64)
    tasks = given.tasks.split(",")
    if "text" in tasks and not (given.text and given.text.is_file()):
        parser.error(f"--text: got {given.text or 'nothing'}, expected a text file, such as Tiny Shakespeare")
    results = []
    with command_line.mistakes(parser), tempfile.TemporaryDirectory(prefix="gosgd-pretrained-") as folder:
        for task in tasks:
            results += measure(task, given, Path(folder))
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
