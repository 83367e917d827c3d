"""Chats and texts that release 825c959 tokenized correctly still give the batches whose hashes it recorded."""

import json

import pytest
from test_same_batches import hash_of_batches

from benchmarks.accuracy.chat_templates import installed_templates, tokenizer_for

pytest.importorskip("trl")
HASHES = {
    ("smollm2", "chats", 400): "0f215a2157f1da12",
    ("smollm2", "chats", 100): "9af613b8f3bb2eec",
    ("smollm2", "share_gpt", 400): "0f215a2157f1da12",
    ("smollm2", "texts", 16): "6cd577782cef4f17",
    ("llama3", "chats", 400): "476ae67d9bafa991",
    ("gemma3", "chats", 400): "f869b8306962ad84",
    ("qwen2_5", "chats", 400): "5a5dfcedf657aca2",
    ("qwen3", "chats", 400): "e6c0f0c67ea9755b",
    ("qwen3_5_think", "chats", 400): "463d58c7d88dd640",
    ("nemotron_3_nano", "chats", 400): "9b4dda59789381f7",
    ("deepseek_r1_distill", "chats", 400): "aecac976a8966364",
}


def write_files(folder, template):
    tokenizer_for(template).save_pretrained(folder / "tokenizer")
    chats, shared, texts = [], [], []
    for number in range(30):
        turns = [("system", "Be brief.")] if number % 4 == 0 else []
        turns += [("user", f"Café {number}?"), ("assistant", f"{7 * number} 東京.")] * (1 + number % 3)
        chats.append({"id": number, "messages": [{"role": role, "content": text} for role, text in turns]})
        names = {"system": "system", "user": "human", "assistant": "gpt"}
        shared.append({"conversations": [{"from": names[role], "value": text} for role, text in turns]})
        texts.append({"instruction": "Count.", "output": str(number), "text": f"Count. {number} " * 9})
    for name, rows in {"chats": chats, "share_gpt": shared, "texts": texts}.items():
        (folder / f"{name}.json").write_text(json.dumps(rows))


@pytest.mark.slow
@pytest.mark.parametrize(("template", "file", "context"), HASHES)
def test_the_batches_are_those_of_the_release(template, file, context, tmp_path, monkeypatch):
    templates = installed_templates()
    if template not in templates:
        pytest.skip(f"this version of TRL lacks the template {template}")
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path, templates[template])
    options = {"name": "text", "path": f"{file}.json", "tokenizer": "tokenizer", "context": context}
    assert hash_of_batches(options) == HASHES[template, file, context]
