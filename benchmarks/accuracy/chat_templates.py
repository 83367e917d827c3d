"""Tokens and loss masks of conversations, beside those of TRL, for each chat template that TRL installs.

TRL's result is that of its SFTTrainer with `assistant_only_loss`. Each template gets a tokenizer of bytes whose special
tokens are the template's markers. Both results are also checked by their words: answers, reasoning and arguments must
be in the loss with a marker after them, all other words must not be in it, and no word may be missing.
"""

import itertools
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.accuracy.chat_forms import FORMS, WORDS, WRITTEN, Form, Row
from benchmarks.common import command_line, report
from gosgd.trainers.data.summary_line import pluralize
from gosgd.trainers.data.text.corpus.chats.chat_tokens import conversation_arrays
from gosgd.trainers.data.text.corpus.document_types import ReadOptions, ReadStats
from gosgd.trainers.data.text.corpus.documents import rows_to_documents
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.hub.tokenizer import Tokenizer, byte_tokenizer
from gosgd.utils.errors import UserError

SAME = "the same tokens and mask"
SPACES = "the same, but spaces after an end token are not in the loss"
SILENT = "WRONG without a message"
UNEXPLAINED = "UNEXPLAINED"
_MARKERS = re.compile(r"<[^<>\s'\"{}]{1,40}>|\[/?[A-Z_]+\]")
_WARNINGS = {"Thought missing": "drops the reasoning", "Rule missing": "a system prompt", "no end": "ends an answer"}
"""The faults for which a warning is enough, and a part of it."""
_MISSING_TURNS = {"Question missing", "Answer missing", "Value missing", "Result missing"}


class Sample(NamedTuple):
    """The ids of a conversation, and whether each is in the loss."""

    ids: list[int]
    mask: list[bool]


def tokenizer_for(template: str) -> Tokenizer:
    """Return a tokenizer with a template, and with its markers as special tokens."""
    tokenizer = byte_tokenizer()
    markers = sorted(set(_MARKERS.findall(template)))
    tokenizer.add_special_tokens({"bos_token": "<s>", "eos_token": "</s>"})
    tokenizer.add_tokens(markers, special_tokens=True)
    tokenizer.chat_template = template
    return tokenizer


def of_gosgd(row: Row, tokenizer: Tokenizer) -> tuple[Sample | None, list[str]]:
    """Return gosgd's sample and warnings. The sample is None if it is refused."""
    account = ReadStats()
    documents: Any = rows_to_documents(
        [("row", dict(row))], "row", ReadOptions(None, None, None, as_bytes=False), account
    )
    try:
        (arrays,) = conversation_arrays(documents, tokenizer, False, account)
    except UserError as error:
        return None, [str(error)]
    return Sample(arrays["tokens"].tolist(), arrays["answers"].tolist()), list(account.doubts)


def of_trl(row: Row, tokenizer: Tokenizer) -> Sample | None:
    """Return TRL's sample, or None if it is refused."""
    templates = hub.require("trl.chat_template_utils", "the comparison")
    try:
        template = templates.get_training_chat_template(tokenizer, require_prefix_preservation=False)
        found = tokenizer.apply_chat_template(
            row["messages"], tools=row.get("tools"), chat_template=template, return_assistant_tokens_mask=True
        )
    except Exception:  # a template may raise anything
        return None
    return (
        Sample(found["input_ids"], list(map(bool, found["assistant_masks"]))) if any(found["assistant_masks"]) else None
    )


def runs(sample: Sample, tokenizer: Tokenizer) -> list[tuple[bool, str]]:
    """Return the parts of a sample's text, and whether each is in the loss."""
    groups = itertools.groupby(zip(sample.mask, sample.ids, strict=True), key=lambda pair: pair[0])
    return [(counts, tokenizer.decode([token for _, token in group])) for counts, group in groups]


def faults(row: Row, sample: Sample, tokenizer: Tokenizer) -> set[str]:
    """Check a sample by the words of its row."""
    parts = runs(sample, tokenizer)
    trained = [text for counts, text in parts if counts]
    found = set()
    for word in re.findall(WORDS, json.dumps(row)):
        must_count = re.fullmatch(WRITTEN, word) is not None
        if not any(word in text for _, text in parts):
            found.add(f"{word[:-1]} missing")
        elif must_count != any(word in text for text in trained):
            found.add(f"{word[:-1]} {'outside' if must_count else 'in'} the loss")
    for text in trained:
        *before, rest = re.split(r"Answer\d|Value\d", text)
        if before and not _MARKERS.search(rest):
            found.add("no end")
        if re.search(r'\\"Value|\{\'word\'', text):
            found.add("arguments are no JSON object")
        if text.count("</think>") > 1:
            found.add("two blocks of reasoning")
    return found


def outcome(form: Form, tokenizer: Tokenizer) -> str:
    """Return whether the two results agree, or the reason for their difference."""
    ours, messages = of_gosgd(form.row, tokenizer)
    theirs = of_trl(form.row, tokenizer)
    if ours is None and theirs is None:
        return "both refuse"
    if ours is None:
        lacks_turn = theirs is not None and not faults(form.row, theirs, tokenizer).isdisjoint(_MISSING_TURNS)
        return "gosgd refuses; TRL trains on a text that lacks a turn or a tool call" if lacks_turn else UNEXPLAINED
    warned = {fault for fault, warning in _WARNINGS.items() if warning in " ".join(messages)}
    if faults(form.row, ours, tokenizer) - warned:
        return SILENT
    if theirs is not None and (difference := _difference(form.row, ours, theirs, tokenizer)):
        return difference
    for reason, row in form.rewritten:
        rewritten = of_trl(row, tokenizer)
        if rewritten is not None and _difference(row, ours, rewritten, tokenizer):
            return reason
    return "TRL refuses; gosgd's result passes the check" if theirs is None else UNEXPLAINED


def _difference(row: Row, ours: Sample, theirs: Sample, tokenizer: Tokenizer) -> str | None:
    """Compare the samples of the same messages. Return None if no known reason explains their difference."""
    if ours == theirs:
        return SAME
    if ours.ids != theirs.ids:
        is_plain = not re.search("Thought|Value", json.dumps(row))
        if is_plain and tokenizer.decode(ours.ids) == tokenizer.apply_chat_template(row["messages"], tokenize=False):
            return "a plain chat keeps the text of the model's own template, which TRL changes"
        return None
    only_ours, only_theirs = _only_in(ours, theirs, tokenizer), _only_in(theirs, ours, tokenizer)
    if not only_ours and all(text.isspace() for text in only_theirs):
        return SPACES
    their_faults = faults(row, theirs, tokenizer)
    if "Rejected in the loss" in their_faults:
        return "TRL trains on an answer of weight 0"
    if "Thought outside the loss" in their_faults:
        return "TRL leaves the reasoning out of the loss"
    question = [{"role": "user", "content": "?"}]
    prompt = tokenizer.apply_chat_template(question, tokenize=False, add_generation_prompt=True).rpartition("?")[2]
    if all(text.isspace() for text in only_ours) and all(text.strip() in prompt for text in only_theirs):
        return "the loss begins where the prompt ends; TRL's begins inside the prompt, or after a space"
    return None


def _only_in(sample: Sample, other: Sample, tokenizer: Tokenizer) -> list[str]:
    """Return the texts that are in the loss of a sample, and not in that of another with the same tokens."""
    mask = [one and not two for one, two in zip(sample.mask, other.mask, strict=True)]
    return [text for counts, text in runs(Sample(sample.ids, mask), tokenizer) if counts]


def installed_templates() -> dict[str, str]:
    """Return the templates in TRL's package by name."""
    folder = Path(hub.require("trl", "the comparison").__file__).parent / "chat_templates"
    return {path.stem: path.read_text("utf-8") for path in sorted(folder.glob("*.jinja"))}


def compare(templates: dict[str, str]) -> dict[str, dict[str, str]]:
    """Return the outcome for each template and form."""
    outcomes = {}
    for name, template in templates.items():
        tokenizer = tokenizer_for(template)
        outcomes[name] = {form_name: outcome(form, tokenizer) for form_name, form in FORMS.items()}
    return outcomes


def main(arguments: list[str] | None = None) -> None:
    """Run the comparison and report its results."""
    parser = command_line.parser("accuracy.chat_templates", __doc__)
    parser.add_argument("--templates", default="*", metavar="PATTERN", help="names of the templates, such as 'qwen*'")
    given, found = command_line.begin(parser, arguments, templates="qwen3")
    with command_line.mistakes(parser):
        chosen = {name: source for name, source in installed_templates().items() if Path(name).match(given.templates)}
        if not chosen:
            raise UserError(f"--templates: got {given.templates!r}, expected a pattern that matches a template of TRL")
        outcomes = compare(chosen)
    cases = [(reason, f"{name}, {form}") for name, forms in outcomes.items() for form, reason in forms.items()]
    counts = Counter(reason for reason, _ in cases)
    examples = dict(reversed(cases))
    print(f"{pluralize(len(outcomes), 'template')}, {len(FORMS)} forms, {counts[SILENT]} cases wrong without a message")
    rows = [[reason, str(count), examples[reason]] for reason, count in counts.most_common()]
    print(report.table(["outcome", "cases", "first case"], rows))
    versions = {name: hub.require(name, "the comparison").__version__ for name in ("trl", "transformers")}
    report.finish(given, found, {**versions, "templates": len(outcomes), "forms": list(FORMS), "cases": dict(counts)})


if __name__ == "__main__":
    report.run(main)
