"""Text columns and fields that training does not use are listed in a warning."""

import json
from pathlib import Path

import pytest
from support.chats import assistant, read, shown, user, write_array, write_csv, write_parquet

from gosgd.trainers.data.text.corpus import cache
from gosgd.trainers.data.text.corpus.hub_dataset import HubSplit
from gosgd.utils.errors import UserError

pytest.importorskip("trl")
CHAT = [user("Q"), assistant("A")]
TURN = "<user>Q</s><assistant>[[A</s>]]"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))


def turn(role, text):
    return {"from": role, "value": text}


UNUSED = {
    "question": ({"instruction": "Q", "question": "What helps?", "answer": "A"}, "column 'question' is"),
    "passage": ({"Passage": "Long ago", "question": "Q", "answer": "A"}, "column 'Passage' is"),
    "quiz": ({"question": "Q", "A": "red", "B": "2 + 2", "answer": "A"}, "columns 'A' and 'B' are"),
    "list": ({"question": "Q", "endings": ["red", "blue"], "answer": "A"}, "column 'endings' is"),
    "nested": ({"messages": CHAT, "notes": [{"page": 1, "says": "東京"}]}, "column 'notes' is"),
    "second input": ({"instruction": "Q", "input": "I", "context": "C", "output": "A"}, "column 'context' is"),
    "other case": ({"instruction": "Q", "input": "I", "Input": "J", "output": "A"}, "column 'Input' is"),
    "completion": ({"prompt": "Q", "completion": "A", "hint": "H"}, "column 'hint' is"),
    "answered chat": ({"messages": CHAT, "chosen": "Better"}, "column 'chosen' is"),
    "text": ({"title": "Title", "text": "A long text", "year": 2024, "kept": True}, "column 'title' is"),
    "text with a system prompt": ({"system": "S", "text": "A long text"}, "column 'system' is"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", UNUSED)
def test_unused_text_column_warns_in_every_file_format(name):
    row, expected = UNUSED[name]
    for rows in ([row], write_array([row]), write_csv([row]), write_parquet([row])):
        (warning,) = read(rows, context=4 if "text" in row else 100).warnings
        assert f"the {expected} not used" in warning, rows


def test_unused_columns_in_late_or_skipped_rows_are_reported():
    many = {f"note {number}": "N" for number in range(30)}
    rows = [*[{"messages": CHAT}] * 150, {"messages": CHAT} | many, {"body": "B"}, {"messages": [], "draft": "D"}]
    (warning,) = read(rows).warnings
    assert warning.startswith("rows.jsonl, line 151: ")
    assert [name for name in [*many, "body", "draft"] if repr(name) not in warning] == []


def test_unused_columns_of_all_files_are_listed_in_one_warning():
    Path("folder").mkdir()
    for file, column in (("train-0", "first"), ("train-1", "second"), ("test", "third")):
        Path(f"folder/{file}.jsonl").write_text(json.dumps({"messages": CHAT, column: "T", "id": "a"}))
    (warning,) = read("folder").warnings
    assert "the columns 'first', 'id', 'second' and 'third' are not used" in warning


@pytest.mark.parametrize(
    ("header", "named"),
    [("question,answer,,x", "'column 3'"), ("question,answer,x,x", "'x (column 3)'")],
    ids=["no name", "repeated name"],
)
def test_unnamed_csv_column_is_reported_by_position(header, named):
    Path("rows.csv").write_text(f"{header}\n" + "Q,A,hint,1\n" * 2)
    (warning,) = read("rows.csv").warnings
    assert f"the column {named} is not used" in warning


def test_unused_hub_dataset_columns_are_detected_from_feature_types(monkeypatch):
    datasets = pytest.importorskip("datasets")
    row = {"question": "Q", "answer": "A", "passage": "P", "links": [{"to": "L"}], "ids": [1], "nothing": None}
    splits = datasets.DatasetDict(train=datasets.Dataset.from_list([row] * 2))
    monkeypatch.setattr(HubSplit, "_download", lambda _: splits)  # tests have no network
    data = read("owner/name")
    assert shown(data) == [TURN]
    assert ["the columns 'passage' and 'links' are not used" in warning for warning in data.warnings] == [True]


def test_unused_message_text_field_is_reported():
    (warning,) = read([{"messages": [user("Q") | {"passage": "Long ago"}, assistant("A")]}]).warnings
    assert "the field 'passage' of a message is not used" in warning


def test_missing_answers_error_lists_unused_columns():
    with pytest.raises(UserError, match=r"found no row to train on .* the column 'reply' is not used"):
        read([{"messages": [user("Q")], "reply": "A"}])


def test_token_cache_preserves_warnings_and_ignores_legacy_entries(monkeypatch):
    path = write_array([UNUSED["question"][0]])
    with monkeypatch.context() as patched:
        patched.setattr(cache, "_VERSION", 3)
        read(path)
    (old,) = Path("cache").rglob("about.json")
    old.write_text(json.dumps(json.loads(old.read_text()) | {"account": {}}))

    warnings = read(path).warnings
    assert "'question' is not used" in warnings[0]
    written = {about: about.stat().st_mtime_ns for about in Path("cache").rglob("about.json")}
    assert read(path).warnings == warnings
    assert written == {about: about.stat().st_mtime_ns for about in Path("cache").rglob("about.json")}


@pytest.mark.parametrize("earlier", [[], [turn("human", "q"), turn("gpt", "a")]], ids=["one turn", "two turns"])
def test_chosen_answer_of_preference_row_is_appended_to_conversation(earlier):
    row = {"conversations": [*earlier, turn("human", "Q")], "chosen": turn("gpt", "A"), "rejected": turn("gpt", "B")}
    for rows in ([row], write_csv([row]), write_parquet([row]), [row | {"chosen": "A"}]):
        data = read(rows)
        assert shown(data) == ["<user>q</s><assistant>a</s>" * bool(earlier) + TURN], rows
        assert ["the column 'rejected' is not used" in warning for warning in data.warnings] == [True]
