"""Large documents get an answer after a bounded amount of work; the tests count that work."""

import difflib

import pytest
import yaml
from loader_schema import GOOD
from loading import mistake, read

from gosgd.configs import error_messages, yaml_document

pytestmark = pytest.mark.usefixtures("in_a_folder_of_its_own")

LIMIT = 4 << 20


def calls_of(monkeypatch, owner, name):
    """A list that grows by one entry with each call of a function."""
    calls, function = [], getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(name)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


@pytest.mark.parametrize("letter", ["x", "ö"])
def test_yaml_above_the_limit_is_refused_before_it_is_parsed(monkeypatch, letter):
    monkeypatch.delattr(yaml_document, "_Loader")
    said = mistake("#" + letter * (LIMIT // len(letter.encode())))
    assert "more than 4 MiB" in said and said.startswith("run.yaml")


def test_yaml_at_the_limit_is_read(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_BYTES", len(GOOD))
    assert read(GOOD).text == GOOD


def test_the_parser_stops_at_the_first_value_too_many(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_VALUES", 100)
    scalars = calls_of(monkeypatch, yaml.SafeLoader, "compose_scalar_node")
    assert "got more than 100 values" in mistake("a: [" + "1, " * 1000 + "]")
    assert len(scalars) <= 101


def test_keys_that_are_inherited_again_and_again_count_as_values(monkeypatch):
    monkeypatch.setattr(yaml_document, "MAX_VALUES", 1000)
    keys = ", ".join(f"k{number}: 1" for number in range(100))
    assert "got more than 1000 values" in mistake(f"a: &a {{{keys}}}\nb: {{<<: [{'*a, ' * 100}]}}")


def test_aliases_cannot_multiply_a_long_text_beyond_the_limit():
    assert "got aliases that expand to more than 4 MiB" in mistake(f"a: &a {'x' * 10_000}\nb: [{'*a, ' * 500}]")


def test_thousands_of_unknown_keys_take_as_many_searches_for_hints_as_hundreds(monkeypatch):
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


def test_the_place_of_a_key_is_found_without_comparing_it_with_all_others():
    comparisons = []

    class Key(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return str.__eq__(self, other)

    document = yaml_document.parse("".join(f"k{number}: 1\n" for number in range(1000)), str)
    assert document.place((Key("k999"),)) == (1000, "1000")
    assert len(comparisons) < 10
