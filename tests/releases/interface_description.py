"""Describes the public interface of the currently imported gosgd as JSON-serializable data."""

import argparse
import functools
import inspect
import pkgutil
import re
from types import GenericAlias

from pydantic.json_schema import GenerateJsonSchema

from gosgd.configs import recipes
from gosgd.launch.cli.parser import parser
from gosgd.trainers.config import RunConfig

PROTOCOLS = ("__call__", "__enter__", "__exit__")


def describe(modules, paths):
    """Describe the exports of `modules`, the objects with the dotted names `paths`, commands, YAML keys and recipes.

    Modules and objects that do not exist are left out. A path `class:member` also finds a member that the class
    inherits from another library.
    """
    description = {
        "exports": {},
        "python": {},
        "commands": describe_command(parser(), "gosgd"),
        "yaml": describe_yaml(RunConfig),
        "recipes": {name: {} for name in recipes()},
    }
    for module in modules:
        if (found := resolve(module)) is not None:
            description["exports"][module] = {"names": sorted(getattr(found, "__all__", []))}
    for path in paths:
        owner, _, name = path.partition(":")
        if name:
            if (member := inspect.getattr_static(resolve(owner), name, None)) is not None:
                description["python"].setdefault(path, describe_member(member))
        elif (found := resolve(path)) is not None:
            description["python"] |= describe_object(path, found)
    return description


def resolve(path):
    """Return the module or attribute with a dotted name, or None if there is none."""
    try:
        return pkgutil.resolve_name(path)
    except AttributeError:
        return None


def describe_object(path, found):
    """Describe an object. A class gets an additional entry `path:member` for each of its members."""
    if getattr(found, "__module__", "").startswith(("pydantic", "builtins")):  # gosgd does not control these signatures
        return {path: {"kind": "attribute"}}
    if not inspect.isclass(found) or isinstance(found, GenericAlias):  # on Python 3.10 `list[int]` counts as a class
        return {path: describe_member(found)}
    own_classes = [base for base in found.__mro__ if base.__module__.startswith("gosgd.")]
    entry = {
        "kind": "class",
        "parameters": constructor_parameters(found),
        "bases": sorted(name for base in found.__mro__[1:] for name in names_of(base)),
        "abstract": sorted(getattr(found, "__abstractmethods__", [])),
    }
    names = [name for name in PROTOCOLS if any(name in vars(base) for base in found.__mro__)]
    for base in own_classes:
        defined = [*instance_attributes(base), *inspect.get_annotations(base), *vars(base)]
        names += [name for name in defined if not name.startswith("__")]
    members = {f"{path}:{name}": describe_member(inspect.getattr_static(found, name, None)) for name in names}
    return {path: entry} | members


def names_of(cls):
    """Return the name of a class and its aliases from earlier releases."""
    return {cls.__name__, *(name for name, value in vars(inspect.getmodule(cls)).items() if value is cls)}


@functools.cache
def instance_attributes(cls):
    """Return the names of the instance attributes that a class's methods assign."""
    return re.findall(r"self\.(\w+)(?=[\w., ]*(?::[^=\n]+)? = )", inspect.getsource(cls))


def describe_member(member):
    if isinstance(member, classmethod | staticmethod):
        return {"kind": type(member).__name__, "parameters": parameters(member.__func__)}
    if inspect.isfunction(member):
        return {"kind": "function", "parameters": parameters(member)}
    return {"kind": "property" if inspect.isdatadescriptor(member) else "attribute"}


def constructor_parameters(cls):
    """Return the constructor parameters of a class. If it takes `*arguments`, use those of its base class."""
    for base in cls.__mro__:
        if not base.__module__.startswith("gosgd."):
            continue
        try:
            found = parameters(base)
        except ValueError:  # the constructor is built into Python
            break
        if not any(re.match(r"\*\w", parameter) for parameter in found):
            return found
    return []


def parameters(function):
    """Return the parameters as in source code, without annotations: `["model", "*", "seed=0", "**options"]`."""
    listed = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(one.startswith("*") for one in listed):
            listed.append("*")
        text = str(parameter.replace(annotation=parameter.empty))
        text = re.sub(r"<[\w.]+\.(\w+) object at \w+>", r"<\1>", text)
        listed.append(re.sub(r"<function .*>", "<function>", text))  # without its address
    return listed


def describe_command(command, name):
    """Describe a command: its options, its numbered positional arguments, and its subcommands."""
    entries = {name: {}}
    position = 0
    for action in command._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, subcommand in action.choices.items():
                entries |= describe_command(subcommand, f"{name} {word}")
            continue
        entry = {
            "default": repr(action.default),
            "required": action.required and action.nargs != "*",
            "values": action.nargs,
            "type": action.type.__name__ if action.type in (int, float) else None,
            "choices": None if action.choices is None else sorted(map(str, action.choices)),
        }
        for option in action.option_strings:
            entries[f"{name} {option}"] = entry
        if not action.option_strings:
            position += 1
            entries[f"{name} #{position}"] = entry
    return entries


class WithDefaultFactories(GenerateJsonSchema):
    def get_default_value(self, schema):
        return schema["default_factory"]() if "default_factory" in schema else super().get_default_value(schema)


def describe_yaml(model):
    """Describe every key, such as `exchange[gosgd].rho`, with the values that it accepts and its default."""
    root = model.model_json_schema(schema_generator=WithDefaultFactories)
    entries = {}

    def alternatives(schema, path):
        if "$ref" in schema:
            return alternatives(root["$defs"][schema["$ref"].rpartition("/")[2]], path)
        if union := schema.get("anyOf", schema.get("oneOf")):
            return [one for part in union for one in alternatives(part, path)]
        if "properties" in schema:
            add_section(schema, path)
            return [{"type": "object"}]
        accepted = {key: value for key, value in schema.items() if key not in ("title", "description", "default")}
        if "const" in accepted:
            accepted["enum"] = [accepted.pop("const")]
        if "items" in accepted:
            accepted["items"] = unique(alternatives(accepted["items"], path))
        return [accepted]

    def add_section(schema, path):
        keys = schema["properties"]
        selector = keys.get("name", keys.get("method"))
        if path and selector is not None:
            path += f"[{selector.get('const', 'package.module:name')}]"
        entries[path] = {}
        for key, value in keys.items():
            key_path = f"{path}.{key}" if path else key
            entry = {"required": key in schema.get("required", []), "accepts": unique(alternatives(value, key_path))}
            if "default" in value:
                entry["default"] = value["default"]
            entries[key_path] = entry

    add_section(root, "")
    return entries


def unique(values):
    return [value for index, value in enumerate(values) if value not in values[:index]]
