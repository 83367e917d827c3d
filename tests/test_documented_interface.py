"""What the manual of release 0.12.0 shows still exists: Python names, commands, options and configuration keys.

documented_interface.yaml lists them. Delete an entry only together with an upgrade step in the changelog.
"""

import argparse
import inspect
import pkgutil
from pathlib import Path

import yaml

from docs.generate import REGISTRIES
from docs.key_reference import keys
from gosgd.launch.cli.parser import parser
from gosgd.trainers.config import RunConfig


def documented(part):
    entries = yaml.safe_load(Path(__file__).with_name("documented_interface.yaml").read_text())[part]
    return {owner: set(names.split()) for owner, names in entries.items()}


def missing(expected, found):
    return {owner: lost for owner, names in expected.items() if (lost := names - found.get(owner, set()))}


def options(command, name="gosgd"):
    found = {name: set(command._option_string_actions) - {"-h", "--help"}}
    for action in command._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, subcommand in action.choices.items():
                found[name].add(word)
                found |= options(subcommand, f"{name} {word}")
    return found


def configuration_keys():
    found = {"job": {key.name for key in keys(RunConfig)}}
    for section, registry in REGISTRIES.items():
        found[section] = set(registry.names())
        found |= {f"{section} {name}": {key.name for key in keys(registry.config(name))} for name in registry.names()}
    return found


def has_member(owner, name):
    """Also finds the attributes that only instances have, which the docstring of their class lists."""
    return hasattr(owner, name) or any(f" {name}:" in (base.__doc__ or "") for base in getattr(owner, "__mro__", ()))


def test_python_names():
    expected = documented("names")
    owners = {owner: pkgutil.resolve_name(owner) for owner in expected}
    found = {owner: {name for name in expected[owner] if has_member(owners[owner], name)} for owner in expected}
    assert missing(expected, found) == {}


def test_parameters():
    expected = documented("parameters")
    found = {name: set(inspect.signature(pkgutil.resolve_name(name)).parameters) for name in expected}
    assert missing(expected, found) == {}


def test_commands_and_options():
    assert missing(documented("commands"), options(parser())) == {}


def test_configuration_keys():
    assert missing(documented("keys"), configuration_keys()) == {}
