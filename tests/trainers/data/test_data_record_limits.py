"""Records that are too large or nested too deeply are rejected, and JSON is read one record at a time."""

import gzip
import json
import tracemalloc
from pathlib import Path

import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest
from test_data_build import built

from gosgd.trainers.data.files.data_file import READ_BLOCK_SIZE, DataFile
from gosgd.trainers.data.files.json_records import json_records
from gosgd.trainers.data.files.record_limits import MAX_NESTING_DEPTH, MAX_RECORD_SIZE
from gosgd.trainers.data.files.text_file import TextFile
from gosgd.utils.errors import UserError


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))


def records_in(text):
    Path("a.json").write_text(text)
    return json_records(TextFile(DataFile(Path("a.json")), None))


def peak_of(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "name", "start", "repeated"),
    [
        ("text", "a.jsonl.gz", b'{"text": "a"}\n{"text": "', b"a"),
        ("text", "a.json.gz", b'[{"text": "a"},\n{"text": [', b'"' + b"a" * 999 + b'",\n'),
        ("text", "a.csv.gz", b'text\n"', b"a" * 999 + b"\n"),
        ("table", "a.csv.gz", b"x,y\n", b"1"),
    ],
    ids=["line", "entry with line breaks", "cell with line breaks", "table"],
)
@pytest.mark.in_ci("line", "table")
def test_a_record_of_3_gb_is_rejected_before_it_is_read(data, name, start, repeated):
    ten_megabytes = gzip.compress(repeated * (10**7 // len(repeated)))
    # If the reader read to the end, it would report the corrupt trailer instead.
    Path(name).write_bytes(gzip.compress(start) + ten_megabytes * 300 + b"damaged")

    def refused():
        with pytest.raises(UserError, match=r"line 2.*: got a record of more than 32,000,000 characters"):
            built(name=data, path=name)

    assert peak_of(refused) < 8 * MAX_RECORD_SIZE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "small_rows", "place"),
    [("a.parquet", 0, "rows 1 to 1"), ("a.parquet", 300, "row 301"), ("a.arrow", 5, "row 6")],
)
def test_a_large_row_of_a_columnar_file_is_rejected(name, small_rows, place):
    write = pyarrow.parquet.write_table if name == "a.parquet" else pyarrow.feather.write_feather
    write(pa.table({"text": ["a"] * small_rows + ["a" * (MAX_RECORD_SIZE + 1)]}), name)
    with pytest.raises(UserError, match=f"{name}, {place}: got a record of more than 32,000,000 bytes"):
        built(name="text", path=name)


@pytest.mark.parametrize("levels", [MAX_NESTING_DEPTH, 200_000])
def test_deep_nesting_is_rejected(levels):
    Path("a.jsonl").write_text('{"text": "a"}\n{"text": "a", "more": ' + "[" * levels + "]" * levels + "}")
    with pytest.raises(UserError, match="line 2: got a record that is nested more than 100 levels deep"):
        built(name="text", path="a.jsonl")


@pytest.mark.slow
def test_records_at_the_limits_are_read():
    assert len(list(records_in('{"a": ' * MAX_NESTING_DEPTH + "1" + "}" * MAX_NESTING_DEPTH))) == 1
    text = "a" * (MAX_RECORD_SIZE - 2)
    assert [value for _, value in records_in(f'"{text}"\n"{text[:99]}"')] == [text, text[:99]]
    with pytest.raises(UserError, match="line 1: got a record of more than"):
        list(records_in(f'"{text}a"'))


@pytest.mark.slow
def test_large_single_line_json_array_is_streamed():
    records = records_in(json.dumps([{"text": "a" * 10_000}] * 4000))
    places = []
    assert peak_of(lambda: places.extend(place for place, _ in records)) < MAX_RECORD_SIZE / 10
    assert places[-1] == "a.json, line 1, entry 4000"


def test_json_values_parse_across_read_buffer_boundaries():
    values = [-1.5e-10, {"a": ['😀"\\', True, None, -float("inf"), {}]}, "text", 12345]
    for text in (json.dumps(values, indent=1), "\n".join(map(json.dumps, values))):
        for inside in range(len(text) + 1):
            assert [value for _, value in records_in(" " * (READ_BLOCK_SIZE - inside) + text)] == values


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"a": 1}\n{"a": 1,\n{"a": 1}\n', r"line 2: got invalid JSON \(.* at line 3, column 1\)"),
        ('{"a": 1}\n{"a": "b\n{"a": 1}\n', r"line 2: got invalid JSON \(Invalid control character at column 9\)"),
        ('[\n{"a": 1},\n{"a": 2}\n', r"line 4: got invalid JSON \(no ',' or ']' after entry 2\)"),
        ('{"a": ' + "1" * 5000 + "}", "too many digits"),
    ],
    ids=["object", "string", "array", "number"],
)
def test_invalid_json_is_rejected_with_the_line_of_its_record(text, message):
    with pytest.raises(UserError, match=message):
        list(records_in(text))
