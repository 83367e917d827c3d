"""Finds the differences between two descriptions of the interface that break a program written for the older one."""

import operator

BOUNDS = {
    "minimum": operator.le,
    "exclusiveMinimum": operator.le,
    "minItems": operator.le,
    "minLength": operator.le,
    "maximum": operator.ge,
    "exclusiveMaximum": operator.ge,
    "maxItems": operator.ge,
    "maxLength": operator.ge,
}
"""For each JSON Schema bound, the comparison of new with old under which the new bound accepts all old values."""


def breaking_changes(old, new):
    """Return one sentence for each breaking change."""
    found = []
    for section, compare in COMPARISONS.items():
        for name, entry in old[section].items():
            if name in new[section]:
                found += [f"{name}: {change}" for change in compare(entry, new[section][name])]
            else:
                found.append(f"{name}: removed")
    for section, separator in (("commands", " "), ("yaml", ".")):
        for name, entry in new[section].items():
            parent = name.rpartition(separator)[0]
            if name not in old[section] and parent in old[section] and entry.get("required"):
                found.append(f"{name}: new and required")
    return found


def export_changes(old, new):
    for name in old["names"]:
        if name not in new["names"]:
            yield f"{name} is no longer in __all__"


def object_changes(old, new):
    kinds = {old["kind"], new["kind"]}
    if len(kinds) > 1 and kinds != {"attribute", "property"}:
        yield f"changed from {old['kind']} to {new['kind']}"
        return
    if "parameters" in old:
        yield from signature_changes(old["parameters"], new["parameters"])
    for base in old.get("bases", []):
        if base not in new["bases"]:
            yield f"no longer a subclass of {base}"
    for method in new.get("abstract", []):
        if method not in old["abstract"]:
            yield f"subclasses now have to define {method}"


def signature_changes(old, new):
    old_positional, old_defaults, old_variadic = split_signature(old)
    new_positional, new_defaults, new_variadic = split_signature(new)
    if new_positional[: len(old_positional)] != old_positional:
        yield f"the positional parameters changed from {old_positional} to {new_positional}"
    for stars in old_variadic - new_variadic:
        yield f"no longer accepts {stars}arguments"
    for name, default in old_defaults.items():
        if name not in new_defaults:
            yield f"the parameter {name} was removed"
        elif default is not None and new_defaults[name] != default:
            yield f"the default of {name} changed from {default} to {new_defaults[name]}"
    for name, default in new_defaults.items():
        if name not in old_defaults and default is None:
            yield f"the parameter {name} is new and required"


def split_signature(parameters):
    """Return the positional names, the default of each name (None if it is required), and which of * and ** exist."""
    positional = []
    defaults = {}
    variadic = set()
    keyword_only = False
    for parameter in parameters:
        if parameter.startswith("*"):
            keyword_only = True
            if parameter != "*":
                variadic.add("*" * parameter.count("*"))
            continue
        name, _, default = parameter.partition("=")
        defaults[name] = default or None
        if not keyword_only:
            positional.append(name)
    return positional, defaults, variadic


def option_changes(old, new):
    if not old:  # the entry is a command, not an option
        return
    if new["required"] and not old["required"]:
        yield "now required"
    if new["default"] != old["default"] and not old["required"]:
        yield f"the default changed from {old['default']} to {new['default']}"
    if (old["values"], new["values"]) not in [(old["values"], old["values"]), (None, "?"), (None, "+"), ("+", "*")]:
        yield f"the number of values changed from {old['values']} to {new['values']}"
    if new["type"] not in (old["type"], None) and (old["type"], new["type"]) != ("int", "float"):
        yield f"now accepts only values of type {new['type']}"
    if new["choices"] is not None and (old["choices"] is None or set(old["choices"]) - set(new["choices"])):
        yield f"now accepts only {new['choices']}"


def key_changes(old, new):
    if not old:  # the entry is a component, not a key
        return
    if new["required"] and not old["required"]:
        yield "now required"
    if "default" in old and not keeps_default(old["default"], new.get("default")):
        yield f"the default changed from {old['default']!r} to {new.get('default')!r}"
    for accepted in refused(old["accepts"], new["accepts"]):
        yield f"no longer accepts all of {accepted}"


def keeps_default(old, new):
    """Return whether the new default equals the old one. A section's default may gain additional keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and keeps_default(value, new[key]) for key, value in old.items())
    return old == new


def refused(old, new):
    """Return the schemas in `old` that no schema in `new` covers."""
    return [one for one in old if not any(covers(other, one) for other in new)]


def covers(new, old):
    """Return whether the schema `old` implies every constraint of the schema `new`."""
    return all(follows(keyword, value, old) for keyword, value in new.items())


def follows(keyword, value, old):
    if keyword in ("minimum", "maximum") and keyword not in old:
        keyword = f"exclusive{keyword.title()}"
    if keyword not in old:
        return False
    if keyword in BOUNDS:
        return BOUNDS[keyword](value, old[keyword])
    if keyword == "enum":
        return all(choice in value for choice in old["enum"])
    if keyword == "items":
        return not refused(old["items"], value)
    return value == old[keyword] or (old[keyword], value) == ("integer", "number")


COMPARISONS = {
    "exports": export_changes,
    "python": object_changes,
    "commands": option_changes,
    "yaml": key_changes,
    "recipes": lambda old, new: [],
}
