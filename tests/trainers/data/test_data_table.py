"""Data sets from tables in .csv and .npz files."""

import numpy as np
import pytest
import torch
from support.batches import sizes
from test_data_build import built, whole

IRIS = "length,width,kind\n" + "".join(f"{at}.5, {at * at},{'ab'[at % 2]}\n" for at in range(20))


@pytest.mark.parametrize(
    "text", [IRIS, IRIS.split("\n", 1)[1], IRIS.replace("\n", "\r\n"), "\ufeff" + IRIS, IRIS.replace("\n", "\n\n")]
)
def test_a_table_is_standardised_on_its_training_rows(tmp_path, text):
    (tmp_path / "iris.csv").write_text(text, newline="")
    data = built(name="table", path=str(tmp_path / "iris.csv"), batch_size=4)
    assert (data.shape, data.classes, *sizes(data)) == ((2,), 2, 16, 4)
    x, y = whole(data.train_eval_batches())
    assert x.mean(0).abs().max() < 1e-5 and (x.var(0, correction=0) - 1).abs().max() < 1e-5
    assert torch.bincount(y).tolist() == [8, 8] and torch.bincount(whole(data.test_batches())[1]).tolist() == [2, 2]


def test_target_column_and_test_file_are_configurable(tmp_path):
    (tmp_path / "train.csv").write_text("class;x\n10;1\n9;2\n10;3\n")
    (tmp_path / "test.csv").write_text("class;x\n9;5\n")
    paths = {"path": str(tmp_path / "train.csv"), "test_path": str(tmp_path / "test.csv")}
    data = built(name="table", **paths, target="class", delimiter=";", batch_size=1, normalize=False)
    (x, y), (held_out, held_y) = whole(data.train_eval_batches()), whole(data.test_batches())
    assert (x.tolist(), y.tolist()) == ([[1], [2], [3]], [1, 0, 1])
    assert (held_out.tolist(), held_y.tolist()) == ([[5]], [0])


def test_numeric_column_names_are_accepted(tmp_path):
    """pandas writes such a header for a matrix to which a label column was added."""
    (tmp_path / "t.csv").write_text("0,1,label\n" + "".join(f"{at}.5,{at * at},{at % 2}\n" for at in range(20)))
    data = built(name="table", path=str(tmp_path / "t.csv"), batch_size=4)
    assert (data.classes, *sizes(data)) == (2, 16, 4)


def test_standardization_keeps_precision_for_features_with_large_offset(tmp_path):
    rows = np.arange(10.0)
    np.savez(tmp_path / "t.npz", x=np.stack([1e9 + rows, np.full(10, 7.0)], 1), y=np.arange(10) % 2)
    x, _ = whole(built(name="table", path=str(tmp_path / "t.npz"), batch_size=1).train_eval_batches())
    assert len(set(x[:, 0].tolist())) == 8 and abs(x[:, 0].var(correction=0) - 1) < 1e-5
    assert (x[:, 1] == 0).all()


@pytest.mark.parametrize(
    ("text", "options", "says"),
    [
        ("", {}, "has no rows of data"),
        ("a,b\n", {}, "has no rows of data"),
        ("x,y\n1,a\noops,b\n", {}, r"t\.csv:3: column 'x': got 'oops', expected a finite number"),
        ("x,y\n1,a\n2kg,b\n", {}, r"t\.csv:3: column 'x': got '2kg', expected a finite number"),
        ("x,y\n1,a\ninf,b\n", {}, r"t\.csv:3: column 'x': got 'inf', expected a finite number"),
        ("x,y\n1,a\n1,2,b\n", {}, r"t\.csv:3: got 3 cells, expected 2 separated by ','"),
        ("x:y\n1:a\n", {}, "has one column, .* set data.delimiter if the cells of '1:a'"),
        ("x,y\n1,a\n2,a\n", {}, "the target holds only 'a', expected at least two classes"),
        ("x,y\n1,0.5\n2,1\n", {}, "the target holds 0.5, expected classes"),
        (
            "x,kind\n1,a\n2,b\n",
            {"target": "kid"},
            r"data.target 'kid', but the file has columns x, kind; did you mean 'kind'",
        ),
        ("1,a\n2,b\n", {"target": "kind"}, "the file has no header; give the column number"),
        ("1,a\n2,b\n", {"target": 2}, r"data.target 2, expected a column number from -2 to 1"),
        ('x,y\n"1,a\n', {}, r"t\.csv:2: got 1 cell, expected 2 .* check the quotes"),
        (
            "x,y\n1,\udcff\n",
            {"encoding": "utf-8"},
            "line 2: got the byte 0xff, which is not valid utf-8; set data.encoding",
        ),
    ],
)
def test_malformed_csv_is_reported_with_location(tmp_path, text, options, says):
    (tmp_path / "t.csv").write_text(text, errors="surrogateescape")
    with pytest.raises(ValueError, match=says) as caught:
        built(name="table", path=str(tmp_path / "t.csv"), **options)
    assert "t.csv" in str(caught.value)


@pytest.mark.parametrize(
    ("arrays", "says"),
    [
        ({"x": np.zeros((3, 2))}, "has no array 'y'"),
        ({"x": np.zeros(3), "y": np.zeros(3)}, r"got x float64 \[3\] and y \[3\]"),
        ({"x": np.zeros((3, 2)), "y": np.zeros(4)}, r"got x float64 \[3, 2\] and y \[4\]"),
        ({"x": np.array([[1.0], [np.inf]]), "y": np.arange(2)}, r"x\[1, 0\] is inf, expected a finite number"),
        ({"x": np.array([[{}]]), "y": np.arange(1)}, "cannot be read as .npz"),
        (b"PK\x03\x04 rubbish", "cannot be read as .npz"),
        (b"\x93NUMPY", "cannot be read as .npz"),
        (b"", "cannot be read as .npz"),
    ],
)
def test_invalid_npz_is_rejected_with_reason(tmp_path, arrays, says):
    path = tmp_path / "t.npz"
    path.write_bytes(arrays) if isinstance(arrays, bytes) else np.savez(path, **arrays)
    with pytest.raises(ValueError, match=says) as caught:
        built(name="table", path=str(path))
    assert str(path) in str(caught.value)


def test_tables_of_different_width_and_missing_tables_are_rejected(tmp_path):
    (tmp_path / "a.csv").write_text("1,2,a\n3,4,b\n")
    (tmp_path / "b.csv").write_text("1,a\n")
    with pytest.raises(ValueError, match=r"b\.csv has 1 features, expected 2 as in"):
        built(name="table", path=str(tmp_path / "a.csv"), test_path=str(tmp_path / "b.csv"))
    with pytest.raises(ValueError, match=r"table: found no file .*c\.csv .*set data.path"):
        built(name="table", path=str(tmp_path / "c.csv"))
