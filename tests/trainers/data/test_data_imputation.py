"""Missing numeric features are imputed with the training mean, and counted."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from support.single_worker import train

from gosgd.trainers.data import build
from gosgd.trainers.data.tables.options import TableConfig

TRAIN = pd.DataFrame({"a": [None, 1.5, 2, 9, None, 4], "b": [None, 1, 0, 5, 2, 3], "c": range(6), "y": [*"pqpqpq"]})
TEST = pd.DataFrame({"a": [None, 100], "b": [7, 8], "c": [50, None], "y": [*"pq"]})
ORACLE = make_pipeline(SimpleImputer(), StandardScaler()).fit(TRAIN.iloc[:, :3])


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TEST.to_parquet("test.parquet")


@pytest.mark.parametrize("marker", ["", "NA", "?", "nan"])
def test_imputed_features_match_scikit_learn(marker):
    TRAIN.to_csv("train.csv", index=False, na_rep=marker)
    data = build(TableConfig(path="train.csv", test_path="test.parquet"))
    np.testing.assert_allclose(next(data.train_eval_batches())[0], ORACLE.transform(TRAIN.iloc[:, :3]), atol=1e-5)
    np.testing.assert_allclose(next(data.test_batches())[0], ORACLE.transform(TEST.iloc[:, :3]), atol=1e-5)
    assert data.warnings[0] == "train.csv: imputed 3 missing values with the training mean (2 in 'a', 1 in 'b')"


def test_imputation_means_exclude_held_out_rows():
    Path("rows.csv").write_text("a,y\n" + "".join(f"{2**row},{row % 2}\n" for row in range(20)))
    data = build(TableConfig(path="rows.csv", normalize=False, held_out="validation"))
    assert data.preprocessing.imputed == pytest.approx(next(data.train_eval_batches())[0].mean(0).tolist())


def test_inference_imputes_with_stored_training_means(caplog):
    TRAIN.to_csv("train.csv", index=False)
    data = "data={name: table, path: train.csv, test_path: test.parquet, batch_size: 2}"
    run = train("digits", data, "model={name: mlp, hidden: []}")
    for samples in (TEST, TEST.iloc[:, :3].to_numpy()):
        caplog.clear()
        np.testing.assert_allclose(run.preprocess(samples), ORACLE.transform(TEST.iloc[:, :3]), atol=1e-5)
        assert "imputed 2 missing values" in caplog.text


def test_first_row_of_missing_values_is_not_mistaken_for_units_row():
    Path("rows.csv").write_text("a,y\n,r\n1,p\n2,q\n3,p\n")
    assert "4 rows" in build(TableConfig(path="rows.csv")).summary
    Path("rows.csv").write_text("a,y\n-,\n1,p\n2,q\n3,p\n")
    assert "3 rows" in build(TableConfig(path="rows.csv")).summary
