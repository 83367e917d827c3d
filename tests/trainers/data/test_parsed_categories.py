"""Categories are recognized after pandas has parsed them, and unknown ones are never mistaken for known ones."""

from pathlib import Path

import pandas as pd
import pytest
import torch
from support.single_worker import train


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def trained_on(values):
    Path("rows.csv").write_text("size,code,kind\n" + "".join(f"1,{one},{kind}\n" for one in values for kind in "aabb"))
    data = "data={name: table, path: rows.csv, categorical: [code], batch_size: 2, normalize: false}"
    return train("digits", data, "model={name: mlp, hidden: []}")


@pytest.mark.parametrize(
    "values", [["1.0", "2.0", "2.50"], ["01000", "75001", ""], ["TRUE", "FALSE"], ["EU", "NA", "AS"], ["None", "big"]]
)
def test_dataframe_and_csv_file_give_identical_features(values, caplog):
    run = trained_on(values)
    assert torch.equal(run.preprocess(pd.read_csv("rows.csv")), run.preprocess("rows.csv"))
    assert "categories" not in caplog.text


def test_warns_when_pandas_parses_distinct_categories_as_same_number(caplog):
    trained_on(["01", "1", "2"]).preprocess(pd.read_csv("rows.csv"))
    assert "cannot tell the categories '01' and '1' apart" in caplog.text


def test_unknown_binary_category_is_encoded_as_one_half(caplog):
    features = trained_on(["f", "m"]).preprocess({"size": [1, 1, 1], "code": ["f", "x", "m"]})
    assert features[:, 1].tolist() == [0, 0.5, 1]
    assert "their feature is 0.5" in caplog.text


def test_category_values_match_after_unicode_normalization():
    features = trained_on(["Lyon", "Orléans"]).preprocess({"size": 1, "code": "Orle\u0301ans"})
    assert features[0, 1] == 1
