"""`gosgd preview` shows the contents of training batches."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from support.tiny_pretrained import TEXTS, chat, make_tokenizer, write_lines

from gosgd.configs import load
from gosgd.launch.cli.main import main
from gosgd.trainers import data as datasets
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.text.corpus import beginning

pytestmark = pytest.mark.usefixtures("job")
CHATS = ["finetune", "model.path=tiny", "data.path=chat.jsonl", "data.context=100"]


@pytest.fixture
def tokenizer(job):
    """A model folder without weights."""
    pytest.importorskip("transformers")
    made = make_tokenizer()
    made.save_pretrained("tiny")
    write_lines(Path("chat.jsonl"), map(chat, range(10)))
    return made


def page(capsys, *arguments):
    assert main(["preview", *arguments]) == 0
    return capsys.readouterr()


def samples(capsys, *arguments):
    return json.loads(page(capsys, *arguments, "--json").out)


def test_chats_are_shown_in_file_order_with_answers_highlighted(tokenizer, capsys):
    found = samples(capsys, *CHATS, "--samples", "3")
    assert [sample["trained"] for sample in found] == [[f"Café {n}.<|end|>", "No.<|end|>"] for n in range(3)]
    assert found[1]["text"].strip() == tokenizer.apply_chat_template(chat(1)["messages"], tokenize=False).strip()
    shown = page(capsys, *CHATS).out
    assert "Ask 0?<|end|>\n<|start|>assistant\n⟦Café 0.<|end|>⟧\n<|start|>user" in shown
    assert "10 conversations" in shown
    assert not Path("runs").exists()


@pytest.mark.parametrize("context", [33, 100])
def test_highlighted_tokens_match_training_targets(tokenizer, capsys, context):
    overrides = [*CHATS[1:], f"data.context={context}", "data.batch_size=9"]
    data = datasets.build(load("finetune", overrides, RunConfig).config.data)
    _, targets = next(data.batches(rank=0, world_size=1, seed=0))
    shown = page(capsys, "finetune", *overrides, "--samples", "20", "--json")
    trained = ["".join(sample["trained"]) for sample in json.loads(shown.out)]
    assert sorted(trained) == sorted(tokenizer.decode(row[row >= 0]) for row in targets)
    assert ("longer than data.context" in shown.err) == (context == 33)


def test_text_preview_starts_at_beginning_and_escapes_control_characters(capsys):
    text = "é\x1b[2Jabcdefghij" * 40
    Path("novel.txt").write_text(text)
    job = ["gpt", "data.path=novel.txt", "data.context=8", "--samples=2"]
    assert samples(capsys, *job) == [
        {"text": "é\x1b[2Jabc", "trained": ["é\x1b[2Jabc"]},
        {"text": "cdefghij\ufffd", "trained": ["defghij\ufffd"]},
    ]
    assert r"⟦é\x1b[2Jabc⟧" in page(capsys, *job).out


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["chats", "documents", "one document"])
def test_only_the_beginning_of_a_large_corpus_is_read(kind, tokenizer, capsys, monkeypatch):
    monkeypatch.setattr(beginning, "_MAX_CHARACTERS", 2000)
    rows = {
        "chats": list(map(chat, range(100))),
        "documents": [{"text": f"Café {number}."} for number in range(1000)],
        "one document": [{"text": "Café. " * 1000}],
    }[kind]
    write_lines(Path("large.jsonl"), rows)
    job = [*CHATS, "data.path=large.jsonl", "data.test_fraction=0.001", "--json"]
    part, whole = page(capsys, *job), page(capsys, *job, "--all")
    assert part.out == whole.out
    assert ("only the beginning" in part.err, "only the beginning" in whole.err) == (True, False)
    assert f"1 file, {len(rows):,} " in whole.err
    assert page(capsys, *job).err == whole.err  # the whole corpus is now cached

    with Path("large.jsonl").open("a") as file:
        file.write('{"text": "no JSON\n')
    assert samples(capsys, *job) == json.loads(whole.out)
    assert main(["preview", *job, "--all"]) == 2


def test_the_training_gets_the_whole_corpus_after_a_preview(tokenizer, capsys, monkeypatch):
    monkeypatch.setattr(beginning, "_MAX_CONVERSATIONS", 4)
    assert "chat.jsonl: 4 conversations at the beginning" in page(capsys, *CHATS).out
    assert datasets.build(load("finetune", CHATS[1:], RunConfig).config.data).sizes == (9, 1)


def test_token_files_are_shown_as_ids_or_decoded_with_model_tokenizer(tokenizer, capsys):
    ids = tokenizer.encode(" ".join(TEXTS))
    np.save("ids.npy", ids)
    data = "data={name: tokens, path: ids.npy, context: 8}"
    assert samples(capsys, "gpt", data)[0]["text"] == " ".join(map(str, ids[:9]))
    assert samples(capsys, "finetune", "model.path=tiny", data)[0]["text"] == tokenizer.decode(ids[:9])


def labelled():
    print("loading")
    return [{"input_ids": torch.tensor([5, 6, 7, 8]), "labels": torch.tensor([5, -100, 7, 8])}] * 4


def loaders():
    return (torch.utils.data.DataLoader(labelled(), batch_size=2),) * 2


def test_custom_samples_are_shown_as_labeled_tokens_or_raw_tensors(capsys):
    found = samples(capsys, "gpt", f"data={{name: '{__name__}:loaders'}}", "--samples=3")
    assert found == [{"text": "5 6 7 8", "trained": [" 7 8"]}] * 3
    x = torch.randn(512, 4, generator=torch.Generator().manual_seed(0))[0]
    first = samples(capsys, "own.yaml")[0]
    assert first["text"] == "float32 [4]: " + " ".join(f"{value:.4g}" for value in x)
    assert first["trained"] == [f"int64 []: {int(x.sum() > 0)}"]


def test_a_table_is_shown_with_its_columns_and_first_rows(capsys):
    Path("t.csv").write_text("id;Größe;weight;kind\n1;2,07;70;ant\n2;1000,5;3;bee\n\n3;4;5;ant\n")
    job = ["small.yaml", "data={name: table, path: t.csv, test_path: t.csv}", "--samples=2"]
    assert samples(capsys, *job) == [
        {"text": "Größe: 2.07, weight: 70", "trained": ["ant"]},
        {"text": "Größe: 1000.5, weight: 3", "trained": ["bee"]},
    ]
    shown = page(capsys, *job).out
    assert [line.split() for line in shown.splitlines()[1:4]] == [
        ["Größe", "2.07", "1000.5"],
        ["weight", "70", "3"],
        ["class", "ant", "bee"],
    ]
    assert "skipped: column 'id' (an index; see data.index), 1 empty row" in shown


def test_image_preview_shows_counts_per_class(capsys):
    for name, count in {"cat": 5, "dog": 10}.items():
        Path("pets", name).mkdir(parents=True)
        for number in range(count):
            Image.new("RGB", (6, 6)).save(f"pets/{name}/{number}.png")
    job = ["small.yaml", "data={name: image_folder, root: pets, size: 8}"]
    assert [line.split() for line in page(capsys, *job).out.splitlines()[1:3]] == [
        ["cat", "0", "4", "1"],
        ["dog", "1", "8", "2"],
    ]
    assert samples(capsys, *job)[1] == {"text": "8 training and 2 held-out images of 3 x 8 x 8", "trained": ["dog"]}


@pytest.mark.parametrize(
    ("argument", "says"), [("--samples=0", "--samples: got 0"), ("data.path=none.txt", "found no file or folder")]
)
def test_invalid_argument_prints_one_line_error(capsys, argument, says):
    assert main(["preview", "gpt", argument, "--json"]) == 2
    out, err = capsys.readouterr()
    assert (out, len(err.splitlines())) == ("", 1)
    assert says in err
