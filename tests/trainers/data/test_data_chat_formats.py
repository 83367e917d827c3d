"""Fine-tuning data formats: every column and field is either used or reported as unused."""

import datetime
import json
from pathlib import Path

import numpy as np
import pytest
from support.chats import TEMPLATE, assistant, read, shown, trl_template, user, write_array, write_csv, write_parquet
from support.tiny_pretrained import write_lines

from benchmarks.accuracy.chat_forms import FORMS
from benchmarks.accuracy.chat_templates import tokenizer_for
from gosgd.trainers.hub.tokenizer import prompt_ids
from gosgd.utils.errors import UserError

pytest.importorskip("trl")
CHAT = [user("Q"), assistant("A")]
SHARE_GPT = [{"from": "human", "value": "Q"}, {"from": "gpt", "value": "A"}]
TURN = "<user>Q</s><assistant>[[A</s>]]"
SYSTEM = "<system>S</s>"
EARLIER = "<user>q</s><assistant>a</s>"


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))


def with_parts(**part):
    return [message | {"content": [{"type": "text", **dict.fromkeys(part, message["content"])}]} for message in CHAT]


FORMATS = {
    "Alpaca": ({"instruction": "Q", "input": "", "output": "A"}, TURN),
    "Alpaca with input": ({"instruction": "Q", "input": "I", "output": "A"}, TURN.replace("Q", "Q\n\nI")),
    "Alpaca with history": (
        {"instruction": "Q", "output": "A", "system": "S", "history": [["q", "a"]]},
        f"{SYSTEM}<user>q</s><assistant>[[a</s>]]{TURN}",
    ),
    "Alpaca with JSON": ({"instruction": "Q", "output": json.dumps(CHAT)}, TURN.replace("A", json.dumps(CHAT))),
    "Dolly": ({"instruction": "Q", "context": "I", "response": "A"}, TURN.replace("Q", "Q\n\nI")),
    "question and number": ({"id": 1, "Question": "Q", "Answer": 0}, TURN.replace("A", "0")),
    "completion": ({"prompt": "Q", "completion": " A"}, "Q[[ A</s>]]"),
    "completion with an end": ({"prompt": "Q", "completion": " A</s>"}, "Q[[ A</s>]]"),
    "completion of a chat": (
        {"prompt": [user("q"), assistant("a"), user("Q")], "completion": [assistant("A")]},
        EARLIER + TURN,
    ),
    "completion with a question": ({"prompt": [{"role": "system", "content": "S"}], "completion": CHAT}, SYSTEM + TURN),
    "answer that repeats the prompt": ({"prompt": "Q", "chosen": CHAT}, TURN),
    "ShareGPT with system": ({"system": "S", "conversations": SHARE_GPT}, SYSTEM + TURN),
    "developer": ({"messages": [{"role": "developer", "content": "S"}, *CHAT]}, SYSTEM + TURN),
    "model": ({"messages": [user("Q"), {"role": "model", "content": "A"}]}, TURN),
    "conversation": ({"conversation": CHAT}, TURN),
    "parts with text": ({"messages": with_parts(text=True)}, TURN),
    "parts with value": ({"messages": with_parts(value=True)}, TURN),
    "weight": (
        {"messages": [user("q"), assistant("a", weight=0), user("Q"), assistant("A", weight=1)]},
        EARLIER + TURN,
    ),
    "refusal": ({"messages": [user("Q"), assistant(None, refusal="A")]}, TURN),
    "empty twin of a key": ({"conversations": [message | {"content": ""} for message in SHARE_GPT]}, TURN),
    "fields that change nothing": (
        {"messages": [user("Q"), assistant("A", id="1", finish_reason="stop")], "parallel_tool_calls": False},
        TURN,
    ),
    "answer with an end": ({"messages": [user("Q"), assistant("A</s>")]}, TURN),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_loss_covers_only_answer_tokens_in_every_file_format(name):
    row, expected = FORMATS[name]
    for rows in ([row], write_array([row]), write_csv([row]), write_parquet([row])):
        data = read(rows)
        assert (shown(data), data.warnings) == ([expected], []), rows
        assert data.is_chat == expected.startswith("<")


@pytest.mark.parametrize("nested", [json.dumps, repr], ids=["JSON", "pandas"])
def test_a_column_of_any_name_may_hold_conversations(nested):
    assert shown(read(write_csv([{"talk": CHAT}], nested), column="talk")) == [TURN]
    assert shown(read(write_csv([{"messages": CHAT}], nested))) == [TURN]


def test_message_list_in_numpy_repr_format_is_parsed():
    """pandas writes this format to CSV for a column that it has read from Parquet."""
    question = "A question with } { and }\n { in it"
    path = write_csv([{"messages": [user(question), assistant("A")]}], lambda messages: str(np.array(messages)))
    assert shown(read(path)) == [TURN.replace("Q", question)]


def test_the_system_instruction_of_gemini_is_the_system_message():
    contents = [{"role": role, "parts": [{"text": text}]} for role, text in (("user", "Q"), ("model", "A"))]
    row = {"systemInstruction": {"parts": [{"text": "S"}]}, "contents": contents}
    assert shown(read([row])) == [SYSTEM + TURN]


@pytest.mark.parametrize(
    "part", [{"type": "thinking", "thinking": "R"}, {"text": "R", "thought": True}, {"type": "reasoning", "value": "R"}]
)
def test_reasoning_content_part_is_rendered_as_think_block(part):
    row = {"messages": [user("Q"), assistant([part, {"type": "text", "text": "A"}])]}
    assert "[[<think>\nR\n</think>\n\nA<|im_end|>]]" in shown(read([row], trl_template("qwen3")))[0]


@pytest.mark.parametrize(
    "fields",
    [
        {"tool_calls": [{"name": "f", "input": {"x": 1}}]},
        {"tool_calls": [{"function": {"name": "f"}, "arguments": {"x": 1}}]},
        {"tool_calls": [], "function_call": {"name": "f", "arguments": '{"x": 1}'}},
    ],
    ids=["input", "beside the function", "beside no calls"],
)
def test_tool_call_arguments_are_preserved_in_every_format(fields):
    data = read([{"messages": [user("Q"), assistant("A", **fields)]}], trl_template("qwen2_5"))
    assert '{"name": "f", "arguments": {"x": 1}}' in shown(data)[0]
    assert not data.warnings


def test_a_field_that_the_template_reads_causes_no_warning():
    template = TEMPLATE.replace("{{ m.content }}", "{{ m.content }}{{ m.function_calls }}")
    data = read([{"messages": [user("Q"), assistant("A", function_calls=" f()")]}], template)
    assert (shown(data), data.warnings) == ([TURN.replace("A", "A f()")], [])


def test_prompt_and_answer_column_names_are_configurable():
    path = write_csv([{"German": "Q", "English": "A"}])
    assert shown(read(path, prompt_column="german", column="english")) == [TURN]
    with pytest.raises(UserError, match=r"data\.prompt_column and data\.column to those with questions and answers"):
        read(path)


def test_csv_spaces_after_delimiter_are_stripped_from_answers():
    Path("rows.csv").write_text('question, answer\nQ, A\nQ, "A, B"\n')
    assert shown(read("rows.csv")) == [TURN]


def test_a_row_without_its_prompt_is_skipped():
    data = read([{"prompt": "Q", "completion": "A"}, {"completion": "B"}, {"prompt": None, "completion": "C"}])
    assert shown(data) == ["Q[[A</s>]]"]
    assert "skipped 4 rows without a prompt (first: rows.jsonl, line 2)" in data.summary


def test_unused_question_column_triggers_warning():
    (warning,) = read([{"question": "Q", "answer": "A long answer"}], column="answer", context=4).warnings
    assert "'question' is not used; to train with it, set data.prompt_column=question data.column=answer" in warning


def test_explicit_chat_template_is_applied_to_prompt_completion_rows():
    Path("own.jinja").write_text(TEMPLATE)
    rows = write_csv([{"prompt": "Q", "completion": "A"}])
    assert shown(read(rows)) == ["Q[[A</s>]]"]
    assert shown(read(rows, chat_template="own.jinja")) == [TURN]


def test_instructions_get_a_template_if_the_tokenizer_has_none():
    tokenizer = tokenizer_for(TEMPLATE)
    tokenizer.chat_template = None
    path = write_array([{"instruction": "Q", "output": "A"}])
    for _ in ("tokenized", "cached"):
        data = read(path, tokenizer=tokenizer)
        prompt = data.tokenizer.decode(prompt_ids(data.tokenizer, "Q", is_chat=True))
        assert shown(data) == [f"{prompt}[[A</s>]]"]
        assert prompt == "### Instruction:\nQ\n\n### Response:\n"


def test_sharegpt_tool_calls_render_like_equivalent_messages():
    same = FORMS["tool call and answer"].row
    call = json.dumps(same["messages"][1]["tool_calls"][0]["function"])
    turns = [("human", "Question1?"), ("function_call", call), ("observation", "Result1"), ("gpt", "Answer1.")]
    row = {
        "conversations": [{"from": role, "value": value} for role, value in turns],
        "tools": json.dumps([tool["function"] for tool in same["tools"]]),
    }
    for template in map(trl_template, ("qwen2_5", "gemma4")):
        assert shown(read([row], template)) == shown(read([same], template))


SCHEMA = {"type": "object", "properties": {"x": {"type": "integer", "description": "X"}}}
FUNCTION = {"name": "f", "description": "F"}
TOOL_PARTS = {
    "Anthropic": (
        FUNCTION | {"input_schema": SCHEMA},
        lambda x: {"type": "tool_use", "id": f"call{x}", "name": "f", "input": {"x": x}},
        lambda x: {
            "type": "tool_result",
            "tool_use_id": f"call{x}",
            "content": [{"type": "text", "text": f'{{"y": {x}}}'}],
        },
    ),
    "Gemini": (
        {"functionDeclarations": [FUNCTION | {"parameters": SCHEMA}]},
        lambda x: {"functionCall": {"id": f"call{x}", "name": "f", "args": {"x": x}}},
        lambda x: {"functionResponse": {"id": f"call{x}", "name": "f", "response": {"y": x}}},
    ),
    "JSON in a value": (
        {"type": "function", "function": FUNCTION | {"parameters": SCHEMA}},
        lambda x: {"type": "tool_call", "value": json.dumps({"id": f"call{x}", "name": "f", "arguments": {"x": x}})},
        lambda x: {"type": "tool_result", "tool_use_id": f"call{x}", "content": f'{{"y": {x}}}'},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TOOL_PARTS)
def test_tool_calls_in_content_parts_render_like_openai_format(name):
    tool, call, result = TOOL_PARTS[name]
    text = {"type": "text", "text": "T"}
    parts = [user([text]), assistant([text, call(1), call(2)]), user([result(1), result(2), text]), assistant([text])]
    calls = [{"id": f"call{x}", "type": "function", "function": {"name": "f", "arguments": {"x": x}}} for x in (1, 2)]
    results = [{"role": "tool", "tool_call_id": f"call{x}", "content": f'{{"y": {x}}}'} for x in (1, 2)]
    same = {
        "messages": [user("T"), assistant("T", tool_calls=calls), *results, user("T"), assistant("T")],
        "tools": [{"type": "function", "function": FUNCTION | {"parameters": SCHEMA}}],
    }
    row = {"messages": parts, "tools": [tool]}
    for template in map(trl_template, ("qwen2_5", "gemma4")):
        expected = read([same], template)
        for rows in ([row], write_parquet([row])):
            data = read(rows, template)
            assert (shown(data), data.warnings) == (shown(expected), expected.warnings)


def test_multiple_tool_results_in_one_message_do_not_shift_loss_mask():
    _, call, result = TOOL_PARTS["Anthropic"]
    completion = [assistant([call(1), call(2)]), user([result(1), result(2)]), assistant("A")]
    row = {"prompt": [user("q"), assistant("a"), user("Q")], "completion": completion}
    (sample,) = shown(read([row], trl_template("qwen2_5")))
    assert (sample.count("[["), "[[<tool_call>" in sample, "[[A" in sample) == (2, True, True)


@pytest.mark.parametrize("key", ["data", "examples"])
def test_rows_are_read_from_list_nested_in_json_object(key):
    document = {"source": "A survey", "version": 2, "tags": [{"id": 1}], key: [{"messages": CHAT}] * 2}
    Path("rows.json").write_text(json.dumps(document, indent=1))
    data = read("rows.json")
    assert shown(data) == [TURN]
    assert ["the column 'source' is not used" in warning for warning in data.warnings] == [True]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([{"data": [{"body": "B"}]}], "got the columns 'body', expected"),
        ([{"data": [{"messages": CHAT}, {"messages": 1}]}], "line 1, 'data', entry 2: got 1 in 'messages'"),
        ([{"train": [{"text": "a"}], "test": [{"text": "b"}]}], "'train', 'test', .* save each list of rows in a file"),
        ([{"turns": [{"role": "user", "text": "a"}]}], "got the columns 'turns'"),
        ([{"passage": "P", "pairs": [{"question": "Q", "answer": "A"}]}] * 2, "got the columns 'passage', 'pairs'"),
    ],
    ids=["other columns", "place", "splits", "messages", "several objects"],
)
def test_nested_json_list_is_rejected_unless_it_contains_all_rows(lines, message):
    with pytest.raises(UserError, match=message):
        read(write_lines(Path("rows.json"), lines))


def test_parquet_tool_arguments_do_not_gain_keys_from_other_rows():
    def calling(arguments):
        call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
        return {"messages": [user("Q"), assistant(None, tool_calls=[call])]}

    first, second = shown(
        read(write_parquet([calling({"x": 1}), calling({"y": datetime.datetime(2025, 1, 2)})]), trl_template("qwen3"))
    )
    assert '"arguments": {"x": 1}}' in first
    assert '"arguments": {"y": "2025-01-02"}}' in second


def test_rejected_answers_are_not_trained():
    rows = [{"messages": CHAT, "label": True}, {"messages": [user("Q"), assistant("Bad")], "label": False}]
    for file in (rows, write_csv(rows), write_parquet(rows)):
        data = read(file)
        assert shown(data) == [TURN]
        assert "skipped 2 rows with a rejected answer" in data.summary


def test_per_row_options_are_passed_to_chat_template():
    template = "{% if loud %}!{% endif %}" + TEMPLATE
    rows = [{"messages": CHAT, "chat_template_kwargs": {"loud": True}}, {"messages": CHAT}]
    assert shown(read(rows, template)) == [f"!{TURN}", TURN]


@pytest.mark.parametrize(
    ("row", "warning"),
    [
        ({"prompt": "Q", "chosen": CHAT, "rejected": CHAT}, "the column 'rejected' is not used"),
        ({"messages": CHAT, "score": 2}, "the column 'score' is not used"),
        ({"messages": CHAT, "label": 0}, "the column 'label' is not used"),
        ({"messages": CHAT, "images": ["a.png"]}, "the column 'images' is not used"),
        ({"messages": [{"role": "system", "content": "S"}, *CHAT], "system": "T"}, "the column 'system' is not used"),
        ({"messages": [user("Q"), assistant("A", weight=0.5)]}, "a weight other than 0 or 1"),
        ({"messages": [{"role": "critic", "content": "C"}, *CHAT]}, "the role 'critic' is not in the loss"),
        ({"question": "Q", "answer": "A", "Complex_CoT": "R"}, "the column 'Complex_CoT' is not used"),
        ({"messages": CHAT, "available_tools": "[]"}, "the column 'available_tools' is not used"),
        ({"messages": [user("Q"), assistant("A", loss_mask=0)]}, "the field 'loss_mask' of a message is not used"),
        ({"messages": [user("Q"), assistant("A", toolCalls="f()")]}, "the field 'toolCalls' of a message is not used"),
    ],
    ids=["rejected", "score", "label", "images", "system", "weight", "role", "reasoning", "tools", "mask", "calls"],
)
def test_unused_fields_are_listed_in_warning(row, warning):
    for file in ([row], write_parquet([row])):
        data = read(file)
        assert shown(data)[0].endswith(TURN)
        assert [warning in found for found in data.warnings] == [True]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"messages": [user([{"type": "image_url"}])]}, "message 1: got a content part of type 'image_url'"),
        (
            {"messages": [assistant([{"type": "reasoning", "steps": 2}])]},
            "got the keys 'type, steps' in a reasoning block",
        ),
        ({"messages": [{"role": None, "content": "Q"}]}, "message 1: got null .* as the role, expected"),
        ({"messages": [{"speaker": "a", "says": "b"}]}, "message 1: got the keys 'speaker, says', expected .* `role`"),
        ({"messages": [user("Q"), assistant(None)]}, "message 2: got the keys 'role, content' and no text"),
        ({"messages": "[{'role': 'user'} {'role'"}, "expected a list of messages as JSON or as a Python literal"),
        ({"messages": "[" * 200_000}, "nested more than 100 levels"),
        ({"messages": CHAT * 5001}, "got 10,002 messages, expected at most 10,000"),
        ({"messages": [assistant("", tool_calls=[{"name": "f", "arguments": '{"x'}])]}, "as the arguments of a tool"),
        ({"messages": [assistant("", tool_calls=[{"name": ""}])]}, "got a tool call without a name"),
        ({"messages": [assistant("", tool_calls=[{"name": "f", "kwargs": {"x": 1}}])]}, "keys 'name, kwargs' in a"),
        ({"question": "Q", "context": "C", "answers": "A"}, "train on the file as it is$"),
        ({"messages": CHAT, "tools": "search"}, "got 'search' as a tool"),
        ({"messages": [user("Q")]}, "found no row to train on .* 2 conversations without an answer"),
        ({"question": "Q", "answer": ["A", "B"]}, "got a list of 2 entries in 'answer', expected text"),
        (CHAT, r'save each conversation as \{"messages"'),
    ],
    ids=[
        "image",
        "reasoning",
        "role",
        "keys",
        "null",
        "numpy",
        "nesting",
        "length",
        "arguments",
        "name",
        "key of the arguments",
        "context is no misspelled text",
        "tools",
        "no answer",
        "answers",
        "list",
    ],
)
def test_rows_that_cannot_be_read_are_rejected_with_the_cause(row, message):
    with pytest.raises(UserError, match=message):
        read([row])


@pytest.mark.parametrize(("name", "content"), [("a.jsonl", ""), ("a.json", "[]"), ("a.csv", "prompt,completion\n")])
def test_empty_file_is_rejected(name, content):
    Path(name).write_text(content)
    with pytest.raises(UserError, match=f"got {name} without rows or text"):
        read(name)


def test_json_config_in_source_folder_is_read_as_plain_text():
    Path("code").mkdir()
    Path("code/main.py").write_text("print(1)\n" * 20)
    Path("code/build.json").write_text('{"input": "a", "output": "b"}')
    assert "2 files, 2 documents" in read("code", context=4).summary


@pytest.mark.parametrize("text", ["a", "<s>a", "a</s>", "<s>a</s>", "a<|endoftext|>", "a</s>\n"])
def test_bos_and_eos_tokens_are_not_duplicated(text):
    processors = pytest.importorskip("tokenizers.processors")
    tokenizer = tokenizer_for("<|endoftext|>")
    start = [("<s>", tokenizer.bos_token_id)]
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=start)
    expected = "<s>" + text.removeprefix("<s>") + ("</s>" if text.endswith("a") else "")
    data = read([{"text": text}], tokenizer=tokenizer, context=1)
    assert data.tokenizer.decode([*data._train, *data._test]) == expected * 2
    pair = {"prompt": text.partition("a")[0] + "q", "completion": text.removeprefix("<s>")}
    assert shown(read([pair], tokenizer=tokenizer)) == [f"<s>q[[{expected.removeprefix('<s>')}]]"]


def test_single_token_separates_documents_when_bos_equals_eos():
    tokenizer = tokenizer_for("")
    tokenizer.bos_token = "</s>"
    data = read([{"text": "</s>ab</s>"}], tokenizer=tokenizer, context=1)
    assert data.tokenizer.decode([*data._train, *data._test]) == "</s>ab</s>ab</s>"


def test_held_out_split_skips_conversations_exceeding_context_length():
    rows = [{"messages": [user("Q" * length), assistant("A" * 10)]} for length in (1, 2, 10, 30, 40)]
    data = read(write_lines(Path("long.jsonl"), rows), context=20, test_fraction=0.1)
    assert len(shown(data)) == 2
    assert data.tokenizer.decode(next(data.test_batches())[0][0]).startswith("<user>" + "Q" * 10)
    assert data.summary.endswith("; 2 for training, the last 1 held out; too long: 1 cut, 2 skipped")
    assert "1 cut, 2 skipped" in data.warnings[0]


def test_summary_mentions_use_of_trl_chat_template_only_if_rendered_text_may_differ():
    assert read([{"messages": CHAT, "system": "S"}], trl_template("qwen2_5")).summary.endswith(
        "2 conversations, columns 'messages' and 'system', 68 tokens; tokenizer tokenizer, context 4,000;"
        " 1 for training, the last 1 held out"
    )
    reasoning = read([FORMS["reasoning in a key"].row], trl_template("qwen3"))
    assert "TRL's version of the chat template (it marks answers and may keep more reasoning)" in reasoning.summary


def test_mixing_templated_and_plain_completions_warns():
    row = {"prompt": "Q", "completion": "A"}
    data = read([row, row | {"system": "S"}])
    assert shown(data) == ["Q[[A</s>]]", SYSTEM + TURN]
    assert ["set data.chat_template to format all" in warning for warning in data.warnings] == [True]


def test_the_summary_says_why_a_small_corpus_gets_a_short_context():
    rows = [{"text": "a" * 99}]
    assert "context 12 (the corpus is small; see data.context);" in read(rows, context=None).summary
    assert "context 12;" in read(rows, context=12).summary
