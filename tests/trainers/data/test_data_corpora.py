"""Text corpora: file formats, encodings, folders, the token cache and invalid files."""

import bz2
import csv
import gzip
import lzma
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from pydantic import TypeAdapter
from support.tiny_pretrained import TEXTS, chat, write_lines

from gosgd.trainers.data import DATA, build
from gosgd.utils.errors import UserError

CONFIG = TypeAdapter(DATA.field())
JOINED = "\n".join(TEXTS)


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))
    Path("folder").mkdir()
    write_lines(Path("corpus.jsonl"), [{"id": n, "text": text} for n, text in enumerate(TEXTS)])


def built(path, **options):
    return build(CONFIG.validate_python({"name": "text", "path": path, "context": 4, **options}))


def text_of(data):
    return (bytes(data._train) + bytes(data._test)).decode()


def write_parquet(path, texts=TEXTS):
    pyarrow.parquet.write_table(pyarrow.table({"id": range(len(texts)), "text": texts}), path)


def test_text_column_is_read_from_every_file_format():
    for suffix, module in {"gz": gzip, "bz2": bz2, "xz": lzma}.items():
        Path(f"corpus.jsonl.{suffix}").write_bytes(module.compress(Path("corpus.jsonl").read_bytes()))
    with pyarrow.CompressedOutputStream("corpus.jsonl.zst", "zstd") as file:
        file.write(Path("corpus.jsonl").read_bytes())
    write_parquet("corpus.parquet")
    with Path("corpus.csv").open("w", newline="", encoding="utf-8-sig") as file:
        csv.writer(file, delimiter=";").writerows([["Export"], [], ["id", "Text"], *enumerate(TEXTS)])
    for path in Path().glob("corpus.*"):
        data = built(path.name)
        assert text_of(data) == JOINED, path
        assert f"{path}: 1 file, 40 documents, column " in data.summary


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_plain_text_in_another_encoding_is_neither_garbled_nor_skipped(encoding):
    text = "Größe und Spaß\r\n" * 50
    Path("folder/a.txt").write_text("First\n", encoding)
    Path("folder/b.txt").write_text(text, encoding)
    Path("folder/c.png").write_bytes(b"\x89PNG" + bytes(12) + b"IHDR")
    for path, expected in (("folder/b.txt", text), ("folder", f"First\n{text}")):
        with pytest.raises(ValueError, match=r"\.txt.*set data\.encoding"):
            built(path)
        assert text_of(built(path, encoding=encoding)) == expected


@pytest.mark.parametrize("name", ["bytes.txt", "bytes.bin", "bytes.txt.gz"])
def test_arbitrary_bytes_are_tokens_only_on_request(name):
    content = bytes(range(250, 0 if "txt" in name else -1, -1)) * 4
    Path(name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    with pytest.raises(ValueError, match="to train on its bytes as they are"):
        built(name)
    data = built(name, encoding="utf-8")
    assert bytes(data._train) + bytes(data._test) == content


def test_a_folder_of_parquet_files_is_read_without_its_readme_and_holds_out_its_test_split():
    Path("folder/README.md").write_text("About this data set. " * 500)
    write_parquet("folder/train-00000.parquet")
    data = built("folder")
    assert text_of(data) == JOINED
    assert "skipped 1 metadata file (folder/README.md)" in data.summary
    write_parquet("folder/test-00000.parquet", ["Held out."])
    for data in (built("folder"), built("folder/*.parquet")):
        assert (bytes(data._train).decode(), bytes(data._test)) == (JOINED, b"Held out.")


def test_documents_are_joined_with_separator_and_symlinked_folders_read_once():
    Path("other").mkdir()
    Path("folder/a.txt").write_text("The end")
    Path("other/b.txt").write_text(JOINED)
    Path("folder/link").symlink_to("../other")
    Path("other/back").symlink_to("../folder")
    assert text_of(built("folder")) == f"The end\n{JOINED}"
    assert text_of(built("folder", separator="<>")) == f"The end<>{JOINED}"


def test_a_corpus_is_tokenized_again_only_if_it_has_changed_or_the_cache_is_corrupt():
    built("corpus.jsonl")
    (tokens,) = Path("cache").rglob("tokens")
    written = tokens.stat().st_mtime_ns
    built("corpus.jsonl")
    assert tokens.stat().st_mtime_ns == written
    tokens.write_bytes(b"cut")
    assert text_of(built("corpus.jsonl")) == JOINED
    write_lines(Path("corpus.jsonl"), [{"text": text} for text in TEXTS[:9]] + [{"text": None}])
    data = built("corpus.jsonl")
    assert text_of(data) == "\n".join(TEXTS[:9])
    assert "skipped 1 row without text (corpus.jsonl, line 10)" in data.summary


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", b'{"body": "x"}\n', "got the columns 'body', expected 'text' or 'messages'; set data.column"),
        ("a.jsonl", b'{"text": "x"}\n{"text": "y', "a.jsonl, line 2: got invalid JSON"),
        ("a.jsonl", b'{"text": "\xc3\xa9"}\n{"text": "\xe9"}', "line 2: got the byte 0xe9, .* set data.encoding"),
        ("a.csv", b"id,text\n1,a, b\n", "a.csv:2: got 3 cells, expected 2"),
        ("a.parquet", b"PAR1\0\0\0", "a.parquet: the file is damaged or incomplete"),
        ("a.txt.gz", gzip.compress(JOINED.encode(), mtime=0)[:-20], "a.txt.gz: the file is damaged or incomplete"),
    ],
    ids=["column", "json", "encoding", "csv", "parquet", "gzip"],
)
def test_invalid_files_are_rejected_with_the_cause(name, content, message):
    Path(name).write_bytes(content)
    with pytest.raises(UserError, match=message):
        built(name)


def test_summary_reports_number_of_lines_skipped_above_csv_header():
    Path("a.csv").write_text("Export\n\nid,text\n" + "1,some words\n" * 40)
    assert "skipped 2 lines above the header (first: a.csv, line 1)" in built("a.csv").summary


def test_chat_data_requires_tokenizer_with_chat_template():
    with pytest.raises(UserError, match="need a tokenizer with a chat template"):
        built(write_lines(Path("chat.jsonl"), [chat(0)]))
