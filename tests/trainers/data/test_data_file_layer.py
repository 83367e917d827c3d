"""Corpora and tables accept the same compressions, encodings and formats, and reject the same corrupt files."""

import bz2
import gzip
import io
import lzma
import zipfile
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from support.batches import same
from test_data_build import built

from gosgd.trainers.data.files.folder_listing import list_folder
from gosgd.utils.errors import UserError

GERMAN = ["Größe", "„Spaß“ für 5 €"]
RUSSIAN = ["размер", "удовольствие"]
JAPANESE = ["大きさ", "楽しみ"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))


@pytest.fixture(params=["text", "table"])
def read(request):
    """Return a function that saves a file and reads it as a corpus or as a table."""
    own_options = {"text": {"context": 4}, "table": {"target": "text"}}[request.param]

    def save_and_read(name, content, **options):
        Path(name).write_bytes(content)
        return built(name=request.param, path=name, batch_size=2, **own_options, **options)

    return save_and_read


def csv_of(texts):
    return "size,text\n" + "".join(f"{row}.5,{texts[row % 2]}\n" for row in range(40))


def has_batches_of_clean_file(data, read, texts=GERMAN):
    clean = read("clean.csv", csv_of(texts).encode())
    return same(data.train_eval_batches(), clean.train_eval_batches())


def zipped(content, names=("t.csv",)):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in names:
            archive.writestr(zipfile.ZipInfo(name), content)
    return buffer.getvalue()


def columnar(writer):
    table = pa.table({"size": [row + 0.5 for row in range(40)], "text": GERMAN * 20})
    buffer = io.BytesIO()
    with writer(buffer, table.schema) as file:
        file.write_table(table.slice(0, 25))
        file.write_table(table.slice(25))
    return buffer.getvalue()


CSV = csv_of(GERMAN).encode()
PARQUET = columnar(pyarrow.parquet.ParquetWriter)
ZSTD = pa.compress(CSV, "zstd", asbytes=True)
SAME = {
    "t.csv.gz": gzip.compress(CSV),
    "t.csv.bz2": bz2.compress(CSV),
    "t.csv.xz": lzma.compress(CSV),
    "t.csv.zst": ZSTD,
    "pzstd.csv.zst": b"\x50\x2a\x4d\x18\x04\0\0\0" + len(ZSTD).to_bytes(4, "little") + ZSTD,
    "t.csv.lz4": pa.compress(CSV, "lz4", asbytes=True),
    "t.csv.zip": zipped(CSV),
    "compressed_without_suffix.csv": gzip.compress(CSV),
    "unpacked_by_browser.csv.gz": CSV,
    "t.parquet": PARQUET,
    "t.parquet.gz": gzip.compress(PARQUET),
    "file.arrow": columnar(pa.ipc.new_file),
    "stream.arrow": columnar(pa.ipc.new_stream),
}


@pytest.mark.parametrize("name", SAME)
def test_compression_and_format_do_not_change_the_batches(read, name):
    data = read(name, SAME[name])
    assert has_batches_of_clean_file(data, read)
    assert not data.warnings


@pytest.mark.parametrize(
    ("texts", "encoding", "given"),
    [
        (GERMAN, "utf-8-sig", None),
        (GERMAN, "utf-8-sig", "utf-8"),
        *((GERMAN, name, name) for name in ("cp1252", "utf-16", "utf-16-le", "utf-32")),
        (GERMAN, "utf-16", "utf-16-le"),
        (GERMAN, "utf-32-be", "utf-32-be"),
        (RUSSIAN, "cp1251", "cp1251"),
        (JAPANESE, "shift_jis", "shift_jis"),
        (JAPANESE, "iso2022_jp", "iso2022_jp"),
    ],
)
def test_file_encoding_does_not_change_batches(read, texts, encoding, given):
    data = read("t.csv", csv_of(texts).encode(encoding), encoding=given)
    assert has_batches_of_clean_file(data, read, texts)
    assert not data.warnings


@pytest.mark.parametrize(
    ("content", "given", "says"),
    [
        (csv_of(GERMAN).encode("cp1252"), None, "line 2: got the byte 0xf6, which is not valid utf-8"),
        (CSV + b"1,\xe9\n", None, "line 42: got the byte 0xe9, which is not valid utf-8"),
        (csv_of(GERMAN).encode("utf-16"), None, "got zero bytes, expected utf-8 text"),
        (csv_of("ab").encode("utf-16-be"), None, "got zero bytes, expected utf-8 text"),
        (csv_of(GERMAN).encode("utf-16"), "cp1252", "got zero bytes, expected cp1252 text"),
        (csv_of(GERMAN).encode("utf-8-sig"), "cp1252", "got the byte order mark of UTF-8, expected cp1252"),
    ],
    ids=["cp1252", "damaged UTF-8", "UTF-16", "UTF-16 that is valid UTF-8", "UTF-16 as cp1252", "UTF-8 as cp1252"],
)
def test_an_encoding_is_never_guessed(read, content, given, says):
    with pytest.raises(UserError, match=f"{says}; set data.encoding"):
        read("t.csv", content, encoding=given)


def test_a_zero_byte_in_a_cell_is_not_taken_for_another_encoding(read):
    assert read("t.csv", csv_of(["padded\0", "full"]).encode()).summary


@pytest.mark.parametrize("last", [12, 17], ids=["two rows", "seven rows"])
@pytest.mark.parametrize("delimiter", [",", "\t"])
@pytest.mark.parametrize("column", [0, 1, 2])
def test_stray_quotes_that_merge_rows_cause_a_warning(column, delimiter, last):
    rows = [["a note", "a note", "a note"] for _ in range(40)]
    rows[11][column], rows[last][column] = '"a note', 'a nail of 5"'
    header = ["first", "second", "third"]
    for options, names, more in (
        ({"name": "text", "column": header[column], "context": 4}, header, lambda _: []),
        ({"name": "table", "target": 0, "ignore": header}, ["kind", "size", *header], lambda at: [at % 2, at / 7]),
    ):
        lines = [names, *([*map(str, more(at)), *row] for at, row in enumerate(rows))]
        Path("t.csv").write_text("".join(delimiter.join(line) + "\n" for line in lines))
        assert (
            f"t.csv:13: quotes join the lines 13 to {last + 2} into one row"
            in built(path="t.csv", **options).warnings[0]
        )


def test_stray_quotes_in_a_single_column_cause_a_warning_unless_many_texts_have_line_breaks():
    Path("t.csv").write_text("text\n" + "a line\n" * 20 + '"a\nb\nc"\n')
    assert "quotes join the lines 22 to 24" in built(name="text", path="t.csv", context=4).warnings[0]
    Path("t.csv").write_text("text\n" + 'a line\n"a\nb\nc"\n' * 10)
    assert not built(name="text", path="t.csv", context=4).warnings


def test_texts_with_line_breaks_and_commas_cause_no_warning():
    texts = ['"Dear Ann,\nyes, we can.\n\nLove, Bo"', '"one, two\nthree, four"']
    Path("t.csv").write_text(csv_of(texts))
    assert not built(name="text", path="t.csv", context=4).warnings


@pytest.mark.slow
def test_a_cell_may_be_longer_than_the_default_limit_of_csv(read):
    assert read("t.csv", csv_of(["a" * 200_000, "b"]).encode()).summary


REFUSED = {
    "cut.csv.gz": (gzip.compress(CSV)[:-20], {}, "the file is damaged or incomplete"),
    "cut.csv.xz": (lzma.compress(CSV)[:-20], {}, "the file is damaged or incomplete"),
    "cut.csv.zst": (ZSTD[:-20], {}, "the file is damaged or incomplete"),
    "cut.csv.zip": (zipped(CSV)[:-20], {}, "the file is damaged or incomplete"),
    "cut.parquet": (PARQUET[:-20], {}, "the file is damaged or incomplete"),
    "two.csv.zip": (zipped(CSV, ["a.csv", "b.csv"]), {}, "got a ZIP archive, .* unpack or export it"),
    "t.xlsx": (zipped(CSV, ["a.xml", "b.xml"]), {}, "got an Excel workbook, .* unpack or export it"),
    "pointer.parquet": (b"version https://git-lfs.github.com/spec/v1\n", {}, "run git lfs pull"),
    "given.csv": (CSV + b"1,\xe9\n", {"encoding": "utf-8"}, "line 42: got the byte 0xe9, which is not valid utf-8"),
    "odd.csv": (b"size,text\n1,\xe9\n1", {"encoding": "utf-32"}, "cannot be read as utf-32 .* set data.encoding"),
    "wide.csv": (CSV + b"1,a,b\n", {}, "42: got 3 cells, expected 2 separated by ','"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_corrupt_file_is_rejected_with_its_name_and_the_cause(read, name):
    content, options, says = REFUSED[name]
    with pytest.raises(UserError, match=f"^{name}.*{says}"):
        read(name, content, **options)


@pytest.mark.parametrize("encoding", ["cp0", "hex"])
def test_an_unknown_encoding_is_rejected(read, encoding):
    with pytest.raises(ValueError, match=f"'{encoding}', expected an encoding such as cp1252"):
        read("t.csv", CSV, encoding=encoding)


def test_overlapping_symlinked_folders_list_each_file_once():
    for name in ("store/a.bin", "store/inner/b.bin"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    Path("folder").mkdir()
    Path("folder/first").symlink_to("../store/inner")
    Path("folder/second").symlink_to("../store")
    assert list_folder(Path("folder"), [".bin"]).files == [Path("folder/first/b.bin"), Path("folder/second/a.bin")]
