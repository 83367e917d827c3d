"""Helpers to write chat data to files, load it as a data set, and show which tokens count towards the loss."""

import csv
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from support.tiny_pretrained import write_lines

from benchmarks.accuracy.chat_templates import Sample, installed_templates, runs, tokenizer_for
from gosgd.trainers.data.text import TextConfig, text

TEMPLATE = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)
"""A chat template that TRL does not recognize, and that does not mark the assistant's tokens."""


def user(content):
    return {"role": "user", "content": content}


def assistant(content, **keys):
    return {"role": "assistant", "content": content, **keys}


def trl_template(name):
    templates = installed_templates()
    if name not in templates:
        pytest.skip(f"this version of TRL lacks the template {name}")
    return templates[name]


def write_csv(rows, nested=json.dumps):
    with Path("rows.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        for row in rows * 2:
            writer.writerow(
                {key: nested(value) if isinstance(value, list | dict) else value for key, value in row.items()}
            )
    return "rows.csv"


def write_parquet(rows):
    pyarrow.parquet.write_table(pa.Table.from_pylist(rows * 2), "rows.parquet")
    return "rows.parquet"


def write_array(rows):
    Path("rows.json").write_text(json.dumps(rows * 2, indent=1))
    return "rows.json"


def read(rows, template=TEMPLATE, tokenizer=None, **options):
    """Load a data set from a path or a list of rows. A list is written twice, so the training split has every row."""
    (tokenizer or tokenizer_for(template)).save_pretrained("tokenizer")
    path = rows if isinstance(rows, str) else write_lines(Path("rows.jsonl"), rows * 2)
    options = {"tokenizer": "tokenizer", "context": 4000, "batch_size": 1, "test_fraction": 0.5, **options}
    return text(TextConfig(path=path, **options))


def shown(data):
    """Return the training samples as decoded text, with the tokens that count towards the loss in [[brackets]]."""
    samples = []
    for inputs, targets in data.train_eval_batches():
        length = int((targets[0] >= 0).nonzero().max()) + 1
        ids = [*inputs[0, :length].tolist(), int(targets[0, length - 1])]
        parts = runs(Sample(ids, [False, *(targets[0, :length] >= 0).tolist()]), data.tokenizer)
        samples.append("".join(f"[[{part}]]" if counts else part for counts, part in parts))
    return samples
