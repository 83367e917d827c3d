"""`data.held_out: validation` selects a split that is disjoint from the training and test sets."""

import numpy as np
import pytest
import torch
from PIL import Image
from pydantic import TypeAdapter
from support import chats
from torch.utils.data import DataLoader, TensorDataset

from gosgd.trainers import data as datasets
from gosgd.utils.errors import UserError

ADAPTER = TypeAdapter(datasets.DATA.field())


def build(name, **options):
    return datasets.build(ADAPTER.validate_python({"name": name, **options}))


def rows(batches):
    return {tuple(row.flatten().tolist()) for inputs, _ in batches for row in inputs}


def values(batches):
    return {value for row in rows(batches) for value in row}


def numbers(start=0, stop=100):
    return TensorDataset(torch.arange(start, stop).float()[:, None], torch.arange(start, stop) % 2)


def pair():
    return numbers(), numbers(100, 120)


def three_splits():
    return {"train": numbers(), "validation": numbers(100, 120), "test": numbers(120, 140)}


def with_sampler():
    return DataLoader(numbers(), 4, sampler=range(100)), numbers(100, 120)


def with_parameter(held_out):
    return numbers(), numbers(100, 100 + held_out)


def write_images(root, *splits):
    for number in range(20 * len(splits)):
        folder = root / splits[number // 20] / "ab"[number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), number).save(folder / f"{number}.png")
    return {"name": "image_folder", "root": str(root), "size": 2, "normalize": False}


def write_table(root):
    (root / "rows.csv").write_text("x,y\n" + "".join(f"{number}.5,{number % 2}\n" for number in range(100)))
    return {"name": "table", "path": str(root / "rows.csv"), "normalize": False}


KINDS = {
    "digits": lambda root: {"name": "digits", "normalize": False},
    "table": write_table,
    "images": lambda root: write_images(root, "."),
    "images with val as their test": lambda root: write_images(root, "train", "val"),
    "dataset": lambda root: {"name": f"{__name__}:numbers"},
    "pair": lambda root: {"name": f"{__name__}:pair"},
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_validation_split_is_taken_from_the_training_set(tmp_path, kind):
    options = KINDS[kind](tmp_path)
    whole = rows(build(**options).train_eval_batches())
    data = build(**options, held_out="validation", validation_fraction=0.25)
    validation = rows(data.test_batches())
    assert validation < whole
    assert len(validation) == round(len(whole) / 4)
    assert rows(data.train_eval_batches()) == whole - validation
    fewer = build(**options, held_out="validation", validation_fraction=0.25, train_samples=10)
    assert rows(fewer.test_batches()) == validation
    assert len(rows(fewer.train_eval_batches()) - validation) == 10


@pytest.mark.parametrize("name", ["text", "tokens"])
def test_the_validation_tokens_are_the_end_of_the_training_tokens(tmp_path, name):
    text = b"a" * 810 + b"b" * 90 + b"c" * 100
    path = tmp_path / ("corpus.txt" if name == "text" else "corpus.bin")
    np.array(list(text), np.uint8 if name == "text" else np.uint16).tofile(path)
    data = build(name, path=str(path), context=4, held_out="validation")
    assert (values(data.train_eval_batches()), values(data.test_batches())) == ({ord("a")}, {ord("b")})
    assert data.classes > ord("c")
    assert "for validation" in data.summary


@pytest.mark.slow
def test_the_validation_chats_are_the_last_training_chats(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))
    conversations = [{"messages": [chats.user("Q"), chats.assistant(f"A{number}")]} for number in range(10)]
    whole = list(chats.read(conversations).train_eval_batches())
    data = chats.read(conversations, held_out="validation")
    assert (rows(data.train_eval_batches()), rows(data.test_batches())) == (rows(whole[:9]), rows(whole[9:]))


def test_a_validation_folder_beside_a_test_folder_is_used(tmp_path):
    data = build(**write_images(tmp_path, "train", "val", "test"), held_out="validation")
    assert {round(255 * value) for value in values(data.test_batches())} == set(range(20, 40))
    assert len(rows(data.train_eval_batches())) == 20


def test_validation_split_of_dataset_dict_is_used():
    data = build(f"{__name__}:three_splits", held_out="validation")
    assert values(data.test_batches()) == set(range(100, 120))
    assert values(data.train_eval_batches()) == set(range(100))


def test_held_out_argument_is_forwarded_to_custom_data_factory():
    assert values(build(f"{__name__}:with_parameter", held_out=3).test_batches()) == {100, 101, 102}


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("with_sampler", {"held_out": "validation", "classes": 2}, "no random access; return a dictionary"),
        ("pair", {"held_out": "valid"}, "held_out.*'valid'.*validation"),
        ("pair", {"held_out": "validation", "validation_fraction": 0.999}, "leaves nothing to train on"),
    ],
)
def test_an_impossible_validation_split_is_rejected(name, options, message):
    with pytest.raises(UserError, match=message):
        build(f"{__name__}:{name}", **options)
