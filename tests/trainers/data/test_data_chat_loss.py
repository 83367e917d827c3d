"""The loss mask covers only assistant tokens; chat templates that prevent this cause a warning or an error."""

import re
from pathlib import Path

import pytest
from support.chats import TEMPLATE, assistant, read, shown, trl_template, user
from support.tiny_pretrained import make_model, make_tokenizer, write_lines

from benchmarks.accuracy import chat_templates
from benchmarks.accuracy.chat_forms import FORMS
from gosgd.trainers.data.text.corpus import cache
from gosgd.trainers.data.text.corpus.chats.chat_template import stop_markers
from gosgd.utils.errors import UserError

trl = pytest.importorskip("trl")
PLAIN = {"messages": [user("Q1"), assistant("A1"), user("Q2"), assistant("A2")]}
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
QWEN_CALL = '<tool_call>\n{"name": "look_up", "arguments": {"word": "Value1"}}\n</tool_call><|im_end|>'


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSGD_CACHE_DIR", str(tmp_path / "cache"))


@pytest.fixture(params=["", "{# edited #}"], ids=["known to TRL", "unknown"])
def template_of(request):
    return lambda name: trl_template(name) + request.param


def trained(data):
    return re.findall(r"\[\[(.*?)\]\]", shown(data)[0], re.DOTALL)


@pytest.mark.slow
def test_loss_includes_tool_calls_but_not_tool_results(template_of):
    data = read([FORMS["tool call and answer"].row], template_of("qwen3"))
    call, answer = trained(data)
    assert call.removeprefix("<think>\n\n</think>\n\n") == QWEN_CALL
    assert answer == "<think>\n\n</think>\n\nAnswer1.<|im_end|>"
    assert "Result1" in shown(data)[0]
    assert not data.warnings


@pytest.mark.slow
@pytest.mark.parametrize("form", ["reasoning in the content", "reasoning in a key"])
@pytest.mark.parametrize("name", ["qwen3_thinking_2507", "qwen3_5_nothink", "qwen3_8"])
def test_loss_includes_reasoning_tokens(name, form, template_of):
    data = read([FORMS[form].row], template_of(name))
    assert shown(data)[0].endswith("assistant\n<think>\n[[Thought1.\n</think>\n\nAnswer1.<|im_end|>]]")
    assert not data.warnings


def test_template_that_drops_reasoning_is_replaced_by_trl_version_or_warns():
    rows, template = [FORMS["reasoning in the content"].row], trl_template("deepseek_r1_distill")
    assert trained(read(rows, template))[0].startswith("Thought1.\n</think>\n\nAnswer1.")
    (warning,) = read([PLAIN, *rows], template + "{# edited #}").warnings
    assert warning.startswith("in 2 conversations (first: rows.jsonl, line 2), the chat template drops the reasoning")


def test_a_question_is_not_in_the_loss_if_the_template_shortens_earlier_answers(template_of):
    data = read([FORMS["reasoning in two turns"].row], template_of("lfm2_v3"))
    assert trained(data) == ["Answer1.<|im_end|>", "<think>\nThought2.\n</think>\n\nAnswer2.<|im_end|>"]
    assert "drops the reasoning" in data.warnings[0]


def test_next_turn_token_ends_answer_if_template_has_no_end_token(template_of):
    assert trained(read([PLAIN], template_of("glm4moe"))) == [f"\n<think></think>\nA{n}<|user|>" for n in (1, 2)]
    assert trained(read([FORMS["tool call"].row], template_of("glm4moe")))[0].endswith("</tool_call><|observation|>")


@pytest.mark.parametrize(
    ("name", "call"), [("qwen2_5", QWEN_CALL), ("qwen3_coder", "<parameter=word>\nValue1\n</parameter>")]
)
def test_tool_arguments_given_as_json_string_are_parsed(name, call, template_of):
    assert call in trained(read([FORMS["arguments as text"].row], template_of(name)))[0]


def test_tool_arguments_are_rendered_as_json_when_template_prints_them_directly():
    template = TEMPLATE.replace(
        "{{ eos", "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments }}{% endfor %}{{ eos"
    )
    assert trained(read([FORMS["tool call"].row], template)) == ['look_up{"word": "Value1"}</s>']


def test_tool_calls_are_rejected_if_template_does_not_support_them(template_of):
    with pytest.raises(UserError, match="line 2: got a tool call, but the chat template writes no tool calls"):
        read([PLAIN, FORMS["tool call"].row], template_of("smollm2"))


def test_loss_mask_distinguishes_answer_from_identical_question_text():
    row = {"messages": [assistant("assistant"), user("assistant 1"), assistant("1"), user("1"), assistant("1")]}
    assert shown(read([row])) == [
        "<assistant>[[assistant</s>]]<user>assistant 1</s><assistant>[[1</s>]]<user>1</s><assistant>[[1</s>]]"
    ]


def without(role):
    return TEMPLATE.replace("in messages", f"in messages if m.role != '{role}'")


def test_template_that_drops_a_message_is_rejected_even_if_another_has_same_text():
    row = {"messages": [user("2"), {"role": "tool", "content": "2"}, assistant("2")]}
    for role in ("user", "tool", "assistant"):
        with pytest.raises(UserError, match=f"line 1: the chat template drops the content '2' of the role `{role}`"):
            read([row], without(role))


@pytest.mark.parametrize(
    ("row", "template", "warning"),
    [
        (FORMS["system prompt"].row, without("system"), "drops or changes a system prompt"),
        (PLAIN | {"tools": [{"name": "f"}]}, TEMPLATE, "drops the descriptions of the tools"),
        (PLAIN, TEMPLATE.replace("m.content", "m.content | replace('A', '')"), "drops a part of a message"),
        (PLAIN, "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}", "no stop token"),
        ({"messages": [*PLAIN["messages"], user("Q3"), assistant("")]}, TEMPLATE, "an answer is empty"),
    ],
    ids=["system prompt", "tools", "part", "end", "empty answer"],
)
def test_template_warning_includes_conversation_count_and_first_line_number(row, template, warning):
    (found,) = read([row], template).warnings
    assert found.startswith("in 2 conversations (first: rows.jsonl, line 1), ")
    assert warning in found


@pytest.mark.parametrize(
    "turn",
    [
        "<{{ m.role }}>{% generation %}{{ m.content }}{{ eos_token }}{% endgeneration %}",
        "{% if m.role == 'user' %}<user>{{ m.content }}{{ eos_token }}{% else %}"
        "{% generation %}<assistant>{{ m.content }}{{ eos_token }}{% endgeneration %}{% endif %}",
        "{% if m.role == 'user' %}<user>{{ m.content }}{% else %}"
        "<assistant>{% generation %}{{ m.content }}{% endgeneration %}{% endif %}{{ eos_token }}",
    ],
    ids=["with questions", "with the header", "without the end"],
)
def test_incorrect_generation_tags_in_template_are_corrected(turn):
    template = TEMPLATE.replace("<{{ m.role }}>{{ m.content }}{{ eos_token }}", turn)
    assert trained(read([PLAIN], template)) == ["A1</s>", "A2</s>"]


def test_a_template_that_puts_the_question_inside_the_answer_is_rejected():
    template = (
        "{% for m in messages if m.role == 'assistant' %}"
        "{{ m.reasoning_content }}{{ messages[0].content }}{{ m.content }}{% endfor %}"
    )
    with pytest.raises(UserError, match=r"the content 'Question1\?' of the role `user` would be included in the loss"):
        read([FORMS["reasoning in a key"].row], template)


def test_loss_mask_is_correct_for_content_dependent_template():
    template = "{% if messages[0].content == 'Q1' %}<first>{% endif %}" + TEMPLATE
    data = read([PLAIN], template)
    assert shown(data) == ["<first><user>Q1</s><assistant>[[A1</s>]]<user>Q2</s><assistant>[[A2</s>]]"]
    assert not data.warnings


def test_multi_token_end_of_turn_marker_warns():
    Path("chatml.jinja").write_text(CHATML)
    data = read([PLAIN], tokenizer=make_tokenizer(), chat_template="chatml.jinja")
    (warning,) = data.warnings
    assert "ends an answer with <|im_end|>, which is not a single token" in warning
    assert "[[A1<|im_end|>]]\n" in shown(data)[0]


@pytest.mark.parametrize(
    ("name", "markers"),
    [("qwen3", ["<|im_end|>"]), ("gptoss", ["<|return|>"]), ("glm4moe", ["<|user|>", "<|observation|>"])],
)
def test_stop_tokens_match_end_of_last_assistant_turn(name, markers):
    """In gpt-oss, <|end|> closes earlier answers but also the reasoning, so it must not be a stop token."""
    assert stop_markers(chat_templates.tokenizer_for(trl_template(name))) == markers


def test_token_cache_from_older_version_is_ignored(monkeypatch):
    write_lines(Path("chats.jsonl"), [PLAIN] * 2)
    with monkeypatch.context() as patch:
        patch.setattr(cache, "_VERSION", 1)
        read("chats.jsonl")
        (answers,) = Path("cache").rglob("answers")
        answers.write_bytes(b"\1" * answers.stat().st_size)
        assert "Q1" in trained(read("chats.jsonl"))[0]
    assert trained(read("chats.jsonl")) == ["A1</s>", "A2</s>"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "row",
    [
        FORMS["tool call and answer"].row,
        {"prompt": "Café number", "completion": " 7 opened."},
        {"prompt": PLAIN["messages"][:3], "completion": PLAIN["messages"][3:]},
    ],
    ids=["chat", "completion", "completion of a chat"],
)
def test_targets_match_trl_sft_trainer_labels(row):
    datasets = pytest.importorskip("datasets")
    tokenizer = make_tokenizer()
    tokenizer.chat_template = trl_template("mistral_large_4")
    tokenizer.bos_token = "<|start|>"
    options = trl.SFTConfig("run", assistant_only_loss="messages" in row, use_cpu=True, bf16=False, max_length=None)
    rows = datasets.Dataset.from_list([row], on_mixed_types="use_json")
    (expected,) = trl.SFTTrainer(
        make_model("tiny"), options, train_dataset=rows, processing_class=tokenizer
    ).train_dataset
    inputs, targets = next(read([row], tokenizer=tokenizer).train_eval_batches())
    length = len(expected["input_ids"]) - 1
    assert inputs[0, :length].tolist() == expected["input_ids"][:-1]
    assert targets[0, :length].tolist() == expected["labels"][1:]


def assert_explained(templates):
    outcomes = chat_templates.compare(templates)
    cases = [(name, form, outcome) for name, forms in outcomes.items() for form, outcome in forms.items()]
    assert [case for case in cases if case[2] in (chat_templates.SILENT, chat_templates.UNEXPLAINED)] == []


@pytest.mark.slow
def test_loss_masks_differ_from_trl_only_in_known_cases_for_common_templates():
    assert_explained({name: trl_template(name) for name in ("gemma4", "gptoss", "llama3_1", "qwen3_8", "phi3")})


def test_trl_comparison_prints_summary_counts(capsys):
    trl_template("qwen3_8")
    chat_templates.main(["--quick"])
    assert "1 template, 14 forms, 0 cases wrong without a message" in capsys.readouterr().out


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_loss_masks_differ_from_trl_only_in_known_cases_for_all_templates():
    trl_template("qwen3_8")
    assert_explained(chat_templates.installed_templates())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gemma4", "gptoss", "muse_glimmer", "llama3_1", "deepseekv3"])
def test_loss_mask_is_same_with_and_without_generation_tags(name):
    marked = trl_template(f"{name}_training")
    unmarked = re.sub(r"(\{%-?\s*(?:end)?)generation", r"\1with", marked)
    tokenizers = [chat_templates.tokenizer_for(template) for template in (marked, unmarked)]
    assert unmarked != marked
    for form in FORMS.values():
        one, other = (chat_templates.of_gosgd(form.row, tokenizer) for tokenizer in tokenizers)
        assert one == other
