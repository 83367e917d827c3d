"""Data that would be misread stops a new job before it trains, unless the user has said what they mean."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support import commands
from support.chats import TEMPLATE, assistant, user
from support.tiny_pretrained import make_tokenizer, write_lines

from gosgd.launch.cli.main import main

JOB = """
name: checks
model: {name: mlp}
optimizer: {name: sgd, lr: 0.1}
exchange: {method: none}
train: {steps: 2}
run: {workers: 1, dir: out}
"""
VALUES = [(row * 7 % 11, row * 5 % 13 + 1) for row in range(40)]
BODY = "".join(f"{a},{b},{a % 2}\n" for a, b in VALUES)
REGRESSION = "task.name=regression"
CHAT = {"messages": [user("Q"), assistant("Answer")]}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))
    Path("job.yaml").write_text(JOB + "data: {name: table, path: t.csv, batch_size: 4}\n")


def check(capsys, *overrides):
    return main(["train", "job.yaml", *overrides, "--dry-run"]), capsys.readouterr().err


def assert_stops(capsys, name, cause, *overrides):
    code, said = check(capsys, *overrides)
    assert code == 2, said
    assert cause in said
    assert f"add {name} to run.allow" in said
    assert check(capsys, *overrides, f"run.allow=[{name}]")[0] == 0


@pytest.mark.parametrize(
    ("table", "overrides", "cause", "fix"),
    [
        ("a,b,y\n" + BODY, ["data.test_path=test.csv"], "has 'c' where t.csv has 'b'", "data.test_path=t.csv"),
        ("a,y,y\n" + BODY, ["data.target=y"], "has 2 columns called 'y'", "data.target=2"),
        (
            "a,price,id\n" + "".join(f"{a},{b},{row}\n" for row, (a, b) in enumerate(VALUES)),
            [REGRESSION],
            "'id', counts the rows",
            "data.target=price",
        ),
        (
            "a,b\n" + "".join(f"{a},{b}\n" for a, b in [*VALUES, np.sum(VALUES, 0)]),
            [REGRESSION],
            "t.csv:42: the last target is the sum",
            "data.path=test.csv",
        ),
        ("a;y\n" + "".join(f"{b}.125;{a % 2}\n" for a, b in VALUES), [], "is ambiguous", "data.decimal=point"),
    ],
    ids=["renamed column", "two targets", "row number as target", "total", "thousands"],
)
def test_an_ambiguous_table_stops_the_job(capsys, table, overrides, cause, fix):
    Path("t.csv").write_text(table)
    Path("test.csv").write_text("a,c,y\n" + BODY)
    assert_stops(capsys, "ambiguous_data", cause, *overrides)
    code, said = check(capsys, *overrides, fix)
    assert code == 0, said
    assert "warning" not in said


def test_images_whose_bit_depth_is_unknown_stop_the_job(capsys):
    for number in range(20):
        (folder := Path("images", "ab"[number % 2])).mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((8, 8), 200 * number, np.uint16)).save(folder / f"{number}.png")
    Path("job.yaml").write_text(JOB + "data: {name: image_folder, root: images, size: 8, batch_size: 4}\n")
    assert_stops(capsys, "ambiguous_data", "3800 of 65535")
    assert check(capsys, "data.white=4095")[0] == 0


@pytest.mark.slow
def test_a_run_that_has_trained_on_an_ambiguous_table_resumes(capfd):
    Path("t.csv").write_text("a,y,y\n" + BODY)
    job = ["train", "job.yaml", "data.target=y"]
    assert commands.main(job) == 2
    assert not Path("out").exists()
    assert commands.main([*job, "run.allow=[ambiguous_data]"]) == 0
    assert commands.main([*job, "run.allow=[]", "train.steps=4", "--resume", "auto"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "template", "name", "cause"),
    [
        (
            CHAT,
            "{% for m in messages %}{{ m.role }}: {{ m.content }} {% endfor %}",
            "no_stop_token",
            "no stop token ends an answer",
        ),
        (CHAT | {"system": "S"}, TEMPLATE.replace("messages", "messages[-2:]"), "altered_chats", "a system prompt"),
        (CHAT | {"tools": [{"name": "f"}]}, TEMPLATE, "altered_chats", "drops the descriptions of the tools"),
        ({"messages": [user("Q"), assistant("A", reasoning_content="R")]}, TEMPLATE, "altered_chats", "the reasoning"),
        (CHAT, TEMPLATE.replace("m.content", "m.content | replace('A', '')"), "altered_chats", "a part of a message"),
        ({"messages": [user("Q"), assistant("A", weight=0.5)]}, TEMPLATE, "altered_chats", "weight other than 0 or 1"),
    ],
    ids=["stop token", "system prompt", "tools", "reasoning", "part", "weight"],
)
def test_chats_that_would_not_be_learned_as_written_stop_the_job(capsys, row, template, name, cause):
    pytest.importorskip("trl")
    tokenizer = make_tokenizer(280)
    tokenizer.chat_template = template
    tokenizer.save_pretrained("tokenizer")
    write_lines(Path("chats.jsonl"), [row] * 8)
    data = "data: {name: text, path: chats.jsonl, tokenizer: tokenizer, context: 64, batch_size: 1}\n"
    Path("job.yaml").write_text(JOB.replace("mlp", "gpt") + data)
    for _ in ("tokenized", "cached"):
        assert_stops(capsys, name, cause)
