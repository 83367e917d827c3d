"""Categorical columns are one-hot encoded like `pandas.get_dummies`."""

import numpy as np
import pandas as pd
import pytest
from support.batches import whole
from test_data_table_files import in_empty_folder, read, saved  # noqa: F401 (a fixture)

from gosgd.trainers.data.tables import csv_file
from gosgd.utils.errors import UserError

DRAW = np.random.RandomState(0)
FRAME = pd.DataFrame(
    {
        "x": DRAW.randint(0, 100, 60) / 4,
        "member": DRAW.choice(["Yes", "No"], 60),
        "city": DRAW.choice(["Zürich", "New York, NY", "Aix", "None"], 60),
        "y": DRAW.randint(0, 9, 60),
        "age": DRAW.choice(["18-25", "26-40", "41+"], 60),
        "kind": DRAW.choice(["a", "b"], 60),
    }
)
ONE_NUMBER = FRAME.drop(columns="y").replace("New York, NY", "New York")
WORDS = FRAME[["member", "city", "age", "kind"]]


def dummies(frame, also=()):
    parts = [
        pd.get_dummies(column, prefix=name, prefix_sep="=", drop_first=column.nunique() == 2)
        if name in also or not pd.api.types.is_numeric_dtype(column)
        else column
        for name, column in frame.drop(columns="kind").items()
    ]
    return pd.concat(parts, axis=1).astype(float)


def with_test_file(content, **options):
    """Read a table with a separate test file, so that all its rows are training samples in their original order."""
    return read(content, test_path=saved(content, "test.csv"), **options)


FILES = {
    "csv": (FRAME, FRAME.to_csv(index=False)),
    "spreadsheet": (FRAME, FRAME.to_csv(sep=";", decimal=",").replace(";Yes", "; YES ", 3) + ";;;;;;\n"),
    "one column with a decimal comma": (ONE_NUMBER, ONE_NUMBER.to_csv(index=False, sep=";", decimal=",")),
    "parquet": (FRAME, FRAME.to_parquet()),
    "parquet with dictionaries": (FRAME, FRAME.astype({"city": "category"}).to_parquet()),
    "gaps": (FRAME.replace("Aix", ""), FRAME.replace("Aix", None).to_parquet()),
    "only words": (WORDS, WORDS.to_csv(index=False)),
    "only words, semicolon": (WORDS, WORDS.to_csv(index=False, sep=";")),
    "only words, title": (WORDS, "Survey,,,\n" + WORDS.to_csv(index=False)),
    "only words, no header": (WORDS, WORDS.to_csv(index=False, header=False)),
}


@pytest.mark.parametrize("kind", FILES)
def test_one_hot_encoding_matches_pandas_get_dummies(kind, monkeypatch):
    monkeypatch.setattr(csv_file, "_CHARACTERS_IN_BLOCK", 200)
    monkeypatch.setattr(csv_file, "_CHARACTERS_PER_COLUMN", 1)
    frame, content = FILES[kind]
    data, expected = with_test_file(content), dummies(frame)
    for x, y in (whole(data.train_eval_batches()), whole(data.test_batches())):
        assert x.tolist() == expected.to_numpy().tolist()
        assert [data.class_names[one] for one in y] == frame["kind"].tolist()
    assert not data.warnings
    if "no header" not in kind:
        assert data.feature_names == list(expected)
        assert "categories in 'member' (2), 'city' (4), 'age' (3)" in data.summary
    assert data.summary.count("1 empty row") == (2 if kind == "spreadsheet" else 0)


def test_numeric_column_can_be_configured_as_categorical():
    frame = FRAME.assign(age=DRAW.choice(["0", "1", "2", "3+"], 60))
    with pytest.raises(UserError, match=r"column 'age': got '3\+', expected a finite number; .* data\.categorical"):
        read(frame.to_csv())
    data = with_test_file(frame.to_csv(), categorical=["y", "age"])
    assert whole(data.test_batches())[0].tolist() == dummies(frame, also=["y"]).to_numpy().tolist()


def test_test_file_is_encoded_with_training_categories():
    test = FRAME[FRAME["city"] != "Aix"].replace("Zürich", "Bern")
    data = read(FRAME.to_csv(), test_path=saved(test[test.columns[::-1]].to_csv(), "test.csv"))
    expected = dummies(test).reindex(columns=list(dummies(FRAME)), fill_value=0.0)
    assert whole(data.test_batches())[0].tolist() == expected.to_numpy().tolist()
    assert data.warnings == [
        "test.csv: column 'city' has categories such as 'Bern' that the model's encoding does not have;"
        " their features are 0"
    ]


def test_categories_that_differ_only_in_case_get_a_warning():
    (warning,) = read(FRAME.to_csv().replace("Aix", "AIX", 1)).warnings
    assert "column 'city': the categories 'AIX' and 'Aix' differ only in case" in warning


@pytest.mark.parametrize(
    ("cells", "says"),
    [
        ([f"Person {row}" for row in range(60)], "got many distinct strings such as 'Person 0', .* data.ignore"),
        ([f"{row % 20}.5 kg" for row in range(60)], r"got many distinct strings such as '0\.5 kg'"),
        ([f"2024-03-{1 + row % 20:02}" for row in range(60)], "got many distinct strings"),
        (["low", "high"] * 600 + ["3.5"] * 60, r"t\.csv:1202: column 'y': got the number 3\.5 in a text column"),
        (["NA"] * 1200 + ["low"] * 60, r"t\.csv:1202: column 'y': got 'low', expected a finite number"),
    ],
    ids=["names", "units", "dates", "late numbers", "gaps"],
)
def test_non_categorical_text_column_is_rejected(cells, says):
    with pytest.raises(UserError, match=says):
        read(pd.concat([FRAME] * (len(cells) // 60)).assign(y=cells).to_csv(index=False))


@pytest.mark.parametrize(
    ("cells", "options"), [(pd.to_datetime(["2024-03-01"] * 60), {}), ([[1, 2]] * 60, {"categorical": ["y"]})]
)
def test_dates_and_lists_in_parquet_are_rejected(cells, options):
    with pytest.raises(UserError, match=r"column 'y': got (timestamp|list).* data\.ignore"):
        read(FRAME.assign(y=cells).to_parquet(), **options)
