"""Tables exported by spreadsheets, pandas and R load like a clean CSV file, or the problem is reported."""

import gzip
import io
import sys
import zipfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from support.batches import same, sizes, whole
from test_data_build import built

from gosgd.trainers.data.tables import csv_file, reading
from gosgd.utils.errors import UserError

ROWS = [f"{row * 7 % 11 - 3}.25,{1000 + row * 37 % 101}.5,{row // 10}\n" for row in range(30)]
BODY = "".join(ROWS)
CLEAN = "a,b,label\n" + BODY
TEXT_BODY = BODY.replace(",0\n", ",ant\n").replace(",1\n", ",bee\n").replace(",2\n", ",cat\n")
GERMAN = CLEAN.replace(",", ";").replace(".", ",")
FRAME = pd.read_csv(io.StringIO(CLEAN))
NUMBERED = FRAME.set_axis(3.0 * FRAME.index + 1)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved(content, name="t.csv"):
    Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return name


def read(content, name="t.csv", **options):
    return built(name="table", path=saved(content, name), normalize=False, **options)


def batches(data):
    return [*data.train_eval_batches(), *data.test_batches()]


SAME = {
    "semicolon": (GERMAN, {}, "(separated by ';', decimal comma): 30 rows, 2 features, 3 classes in column 'label'"),
    "semicolon without header": (GERMAN.partition("\n")[2], {}, "no header"),
    "thousands": (GERMAN.replace(";10", ";1.0").replace(";11", ";1.1"), {}, "decimal comma"),
    "tab": (CLEAN.replace(",", "\t"), {}, r"separated by '\t'"),
    "space": (CLEAN.replace(",", " "), {}, "separated by ' '"),
    "space below a title": ("Results, 2020\n" + CLEAN.replace(",", " "), {}, "separated by ' '"),
    "other delimiter": (CLEAN.replace(",", "§"), {"delimiter": "§"}, "30 rows"),
    "cp1252": (("Größe" + CLEAN[1:]).encode("cp1252"), {"encoding": "cp1252"}, "30 rows"),
    "cp1251": (CLEAN.replace("label", "вид").encode("cp1251"), {"encoding": "cp1251", "target": "вид"}, "'вид'"),
    "utf-16 without header": (BODY.encode("utf-16"), {"encoding": "utf-16-le"}, "no header"),
    "carriage returns": (CLEAN.replace("\n", "\r"), {}, "30 rows"),
    "title": ("Results, all\nRows,30\n\n" + CLEAN, {}, "skipped: 3 lines above the table"),
    "given title": ("1,2,3\n" + CLEAN, {"skip_rows": 1}, "1 line above the table"),
    "units": ("a,b,label\ncm,kg,\n" + BODY, {}, "t.csv:2: skipped the row cm, kg"),
    "line of spaces": (CLEAN.replace(ROWS[1], "   \n" + ROWS[1]), {}, "skipped: 1 empty row"),
    "separator rows": (CLEAN + ",,\n,,\n", {}, "skipped: 2 empty rows"),
    "trailing separator": (CLEAN.replace("\n", ",\n"), {}, "column 3 (empty)"),
    "trailing separator in the rows": ("a,b,label\n" + BODY.replace("\n", ",\n"), {}, "column 3 (empty)"),
    "index of pandas": (FRAME.to_csv(), {}, "column 0 (an index; see data.index)"),
    "named index": (FRAME.to_csv(index_label="ID"), {}, "column 'ID' (an index"),
    "index with a point": (NUMBERED.to_csv(index_label="id"), {}, "column 'id' (an index"),
    "unnamed index with a point": (NUMBERED.to_csv(), {}, "column 0 (an index"),
    "index with a comma": (NUMBERED.to_csv(index_label="Id", sep=";", decimal=","), {}, "column 'Id' (an index"),
    "index of savetxt": (NUMBERED.reset_index().to_csv(index=False, float_format="%.8e"), {}, "'index' (an index"),
    "index of floats": (NUMBERED.reset_index(names="id").to_parquet(), {}, "column 'id' (an index"),
    "index of R": (FRAME.to_csv(index_label=False), {}, "column 0 (an index"),
    "index without header": (FRAME.to_csv(header=False), {"index": True}, "column 0 (an index"),
    "ignored column": (FRAME.assign(note="x,\ny").to_csv(), {"target": "Label", "ignore": ["note"]}, "(data.ignore)"),
    "numbered header": ("0,1,2\n" + BODY, {}, "read as the header; if that is wrong, set data.header=false"),
    "years": ("2019,2020,label\n" + BODY, {"target": "label"}, "30 rows"),
    "years above text": ("2019,2020,label\n" + TEXT_BODY, {}, "30 rows"),
    "years and a kind": ("2019,2020,kind\n" + TEXT_BODY, {}, "data.header"),
    "given header": ("9,4,1\n" + BODY, {"header": True}, "30 rows"),
    "parquet": (FRAME.set_axis(range(60, 0, -2)).to_parquet(index=True), {}, "'__index_level_0__' (an index"),
    "gzip": (gzip.compress(CLEAN.encode()), {"name": "t.csv.gz"}, "30 rows"),
}


@pytest.mark.parametrize("kind", SAME)
def test_exported_table_variants_yield_same_batches_as_clean_csv(kind, monkeypatch):
    expected = batches(read(CLEAN))
    monkeypatch.setattr(csv_file, "_CHARACTERS_IN_BLOCK", 200)
    monkeypatch.setattr(csv_file, "_CHARACTERS_PER_COLUMN", 1)
    content, options, says = SAME[kind]
    data = read(content, **options)
    assert same(batches(data), expected)
    assert says in "\n".join([data.summary, *data.warnings])


def test_byte_string_labels_of_an_npz_file_are_decoded_like_text():
    labels = np.array(["Größe", "Spaß"] * 5)
    for name, encoding in (("utf8.npz", "utf-8"), ("latin.npz", "latin-1")):
        np.savez(name, x=np.eye(10), y=np.char.encode(labels, encoding))
    assert built(name="table", path="utf8.npz").class_names == ["Größe", "Spaß"]
    assert built(name="table", path="latin.npz", encoding="latin-1").class_names == ["Größe", "Spaß"]
    with pytest.raises(UserError, match=r"not valid utf-8; set data\.encoding"):
        built(name="table", path="latin.npz")


def test_float_column_named_index_is_kept_as_feature():
    assert same(batches(read("index" + CLEAN[1:])), batches(read(CLEAN)))


@pytest.mark.parametrize(
    "content",
    [
        FRAME[["label", "a", "b"]].to_csv(index=False),
        FRAME[["a", "label", "b"]].rename(columns={"label": "Target"}).to_csv(index=False),
        FRAME.set_axis(FRAME.index + 1.0).to_csv(index_label="Sample No."),
        FRAME.assign(userId=FRAME.index**2)[["a", "userId", "b", "label"]].to_csv(index=False),
        FRAME.assign(row=FRAME.index).to_csv(index=False),
    ],
    ids=["label first", "target between", "numbered", "identifier", "row number last"],
)
def test_the_label_is_the_target_and_a_row_number_is_no_feature(content):
    data = read(content)
    assert same(batches(data), batches(read(CLEAN))) and not data.warnings


@pytest.mark.parametrize(
    ("content", "says", "answer"),
    [
        (CLEAN.replace("a,b,label", "a,class,kind"), "could be any of 'class', 'kind'", {"target": -1}),
        (FRAME.to_csv(index_label="day"), "'day', which counts the rows", {"index": None}),
        (FRAME.to_csv(header=False), "feature 0, which counts the rows", {"ignore": [0]}),
    ],
    ids=["class", "counter", "no header"],
)
def test_a_column_with_an_unclear_role_needs_an_answer(content, says, answer):
    with pytest.raises(UserError, match=says):
        read(content)
    assert read(content, **answer).classes == 3


@pytest.mark.parametrize(
    ("header", "target"),
    [
        ("x0,y,x1,x2", "y"),
        ("x,y,z,kind", "kind"),
        ("x0,x1,x2,kind", "kind"),
        ("V1,V2,V3,V4", "V4"),
        ("a,y,b,c", None),
        ("a,Outcome,b,c", None),
        ("a,true_label,b,c", None),
        ("digit,pixel0,pixel1,pixel2", None),
    ],
)
def test_the_last_column_is_the_target_only_if_no_other_suggests_itself(header, target):
    data = read(header + "".join(f"\n{row % 2},{row % 3},{row % 4},{row % 5}" for row in range(30)))
    checks = [getattr(warning, "check", None) for warning in data.warnings]
    assert (checks == ["ambiguous_data"]) if target is None else (not checks and f"column '{target}'" in data.summary)


def test_a_feature_that_happens_to_count_the_rows_is_kept():
    data = read(FRAME.assign(year=1990 + FRAME.index, label=FRAME.index % 3).to_csv(index=False))
    assert data.shape == (3,) and not data.warnings


def test_a_clean_table_gets_no_warning():
    data = read(CLEAN)
    assert data.summary == "t.csv: 30 rows, 2 features, 3 classes in column 'label' (0, 1, 2)"
    assert sizes(data) == (24, 6) and not data.warnings


def test_the_columns_of_the_test_file_are_matched_by_name():
    reordered = FRAME[["label", "b", "a"]].rename(columns=str.upper).assign(more=1).to_csv(index=False)
    data = read(CLEAN, test_path=saved(reordered, "test.csv"))
    assert same(data.test_batches(), data.train_eval_batches())
    assert whole(data.test_batches())[0].tolist() == FRAME[["a", "b"]].to_numpy().tolist()
    with pytest.raises(UserError, match=r"test\.csv: has the columns b, c, label, expected one called 'a' as in t"):
        read(CLEAN, test_path=saved("b,c,label\n" + BODY, "test.csv"))
    assert "matched by position" in read(CLEAN, test_path=saved("c,d,label\n" + BODY, "test.csv")).warnings[0]


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (TEXT_BODY + "1,2,ANT\n", "the classes 'ANT' and 'ant' differ only in case"),
        (TEXT_BODY + "1,2,?\n", "'?' is treated as a class"),
        (TEXT_BODY + "90,31000,Total\n", "the class 'Total' has only one row"),
        ("kind,a,b\nx,1,2\ny,3,4\n", "only the first, 'kind', holds text; set data.target"),
        ("a,b\n" + "".join(f"0.5,{row * row}\n" for row in range(15)), "got 15 classes in 15 rows"),
        ("a;b\n1.234;x\n2.345;y\n3;x\n4;y\n", "read with a decimal point; set data.decimal"),
    ],
)
def test_suspicious_table_contents_trigger_warning(content, says):
    (warning,) = read(content).warnings
    assert says in warning


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (CLEAN + "\n1,2,\n", r"t\.csv:33: column 'label': got an empty cell, expected a class"),
        (CLEAN + BODY * 40 + "1,2\n", r"t\.csv:1232: got 2 cells, expected 3"),
        (GERMAN + "0.5;1;1\n", r"t\.csv:32: column 'a': got '0\.5', .* data\.decimal"),
        ("a;b\n1,234;x\n2,345;y\n", "'2,345' is ambiguous.* set data.decimal"),
        ("a,label\n1,5,x\n7,5,y\n", r"t\.csv:2: got 3 cells, expected 2"),
        ("a,b,label\nx,?,ant\n" + TEXT_BODY, r"t\.csv:2: column 'a': got 'x'"),
        (TEXT_BODY + '1,2,"ant\n3,4,bee\n', r"t\.csv:31: .* close its quote"),
        (FRAME.to_parquet()[:-20], "the file is damaged or incomplete"),
        (FRAME.assign(a=np.nan).to_parquet(), "column 'a': got no value in the training rows"),
        (b"\x89HDF", "got an HDF5 file, expected CSV"),
    ],
    ids=range(10),
)
def test_an_ambiguous_or_corrupt_table_is_rejected_with_the_cause(content, says):
    with pytest.raises(UserError, match=says):
        read(content)


def test_a_table_that_does_not_fit_into_memory_is_rejected(monkeypatch):
    monkeypatch.setattr(reading, "available_memory", lambda: 100)
    with pytest.raises(UserError, match=r"need 768 bytes of memory, but only 100 .* data\.ignore"):
        read(CLEAN)


def test_an_array_that_cannot_be_allocated_is_rejected():
    header = io.BytesIO()
    np.lib.format.write_array_header_1_0(header, {"descr": "<f8", "fortran_order": False, "shape": (2**50, 4)})
    with zipfile.ZipFile("t.npz", "w") as archive:
        archive.writestr("x.npy", header.getvalue())
    with pytest.raises(UserError, match=r"t\.npz: the table does not fit into the memory"):
        built(name="table", path="t.npz")


def test_missing_pyarrow_reports_install_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UserError, match="pip install pyarrow"):
        read(CLEAN)
