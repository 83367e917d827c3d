"""Large documents are loaded or rejected with a bounded amount of work, measured by counting calls."""

import difflib

import pytest
import yaml
from loader_schema import GOOD
from loading import mistake, read

from gosgd.configs import error_messages, yaml_document

pytestmark = pytest.mark.usefixtures("in_a_folder_of_its_own")

LIMIT = 4 << 20


def calls_of(monkeypatch, owner, name):
    """Patch a function, and return a list that gets one entry per call."""
    calls, function = [], getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(name)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


@pytest.mark.parametrize("letter", ["x", "ö"])
def test_oversized_yaml_is_rejected_before_parsing(monkeypatch, letter):
    monkeypatch.delattr(yaml_document, "_Loader")
    said = mistake("#" + letter * (LIMIT // len(letter.encode())))
    assert "more than 4 MiB" in said and said.startswith("run.yaml")


def test_yaml_at_size_limit_is_accepted(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_BYTES", len(GOOD))
    assert read(GOOD).text == GOOD


def test_parser_stops_once_value_limit_is_exceeded(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_VALUES", 100)
    scalars = calls_of(monkeypatch, yaml.SafeLoader, "compose_scalar_node")
    assert "got more than 100 values" in mistake("a: [" + "1, " * 1000 + "]")
    assert len(scalars) <= 101


def test_merge_key_expansion_counts_toward_value_limit(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_VALUES", 1000)
    keys = ", ".join(f"k{number}: 1" for number in range(100))
    assert "got more than 1000 values" in mistake(f"a: &a {{{keys}}}\nb: {{<<: [{'*a, ' * 100}]}}")


def test_alias_expansion_beyond_size_limit_is_rejected():
    assert "got aliases that expand to more than 4 MiB" in mistake(f"a: &a {'x' * 10_000}\nb: [{'*a, ' * 500}]")


def test_typo_suggestion_search_is_bounded_for_many_unknown_keys(monkeypatch):
    similar = calls_of(monkeypatch, difflib, "get_close_matches")
    walks = calls_of(monkeypatch, error_messages, "key_paths")
    work = []
    for count in (200, 2000):
        said = mistake(GOOD + "lables: {}\n" + "".join(f"k{number}: 1\n" for number in range(count)))
        assert said.endswith(f"did you mean 'labels'?\nand {count} more problems")
        work.append((len(similar), len(walks)))
        similar.clear()
        walks.clear()
    assert work[0] == work[1]


def test_finding_line_number_of_config_key_avoids_linear_scan():
    comparisons = []

    class Key(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return str.__eq__(self, other)

    document = yaml_document.parse("".join(f"k{number}: 1\n" for number in range(1000)), str)
    assert document.place((Key("k999"),)) == (1000, "1000")
    assert len(comparisons) < 10
