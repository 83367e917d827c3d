"""Records the public interface of a released commit in interface_COMMIT.json, which test_interface.py then enforces.

It also lists the classes and functions of every public module in modules_COMMIT.json, for test_moved_names.py. A module
is public if an earlier release has recorded it, or if docs/reference/python.md lists it. From 0.11.0 on, the
same rule applies to each name in such a module.

    python tests/releases/record_interface.py COMMIT
"""

import ast
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from interface_description import describe, resolve
from make_runs import extract

import gosgd
from gosgd._compat import current_module

HERE = Path(__file__).resolve().parent


def record(commit):
    """Unpack the commit and describe it in an interpreter that imports gosgd from there."""
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder, "code")
        import_path, _ = extract(commit, tree)
        program = f"import record_interface; record_interface.write({commit!r})"
        environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(import_path), str(HERE)])}
        subprocess.run([sys.executable, "-c", program], cwd=tree, env=environment, check=True)


def write(commit):
    """Write the interface records of the release that is unpacked in the working directory."""
    tree = Path.cwd()
    assert Path(gosgd.__file__).is_relative_to(tree)
    manual = "\n".join(path.read_text() for path in [tree / "README.md", *sorted(tree.glob("docs/**/*.md"))])
    examples = "\n".join(path.read_text() for path in sorted(tree.glob("examples/*.py")))
    code = "\n".join([examples, *re.findall(r"```(?:python|diff)\n(.*?)```", manual, re.DOTALL)])

    defined = definitions(tree)
    internal = defined.keys() - public_modules(tree, defined)
    modules = [module for module in exporting_modules(tree) if module_of(module, defined) not in internal]
    mentioned = [path for path in import_paths(manual + examples) if module_of(path, defined) not in internal]
    exported = [f"{module}.{name}" for module in modules for name in resolve(module).__all__]
    is_public_name = public_name_filter(tree, gosgd.__version__)
    description = describe(modules, sorted(filter(is_public_name, {*exported, *mentioned})))
    for module, entry in description["exports"].items():
        entry["names"] = [name for name in entry["names"] if is_public_name(f"{module}.{name}")]

    python = public_entries(description["python"], code)
    public_classes = {path.rpartition(".")[2] for path, entry in python.items() if entry["kind"] == "class"}
    for entry in python.values():
        if "bases" in entry:
            entry["bases"] = [base for base in entry["bases"] if base in {*public_classes, "Module", "ValueError"}]
    description["python"] = python
    (HERE / f"interface_{commit}.json").write_text(one_entry_a_line(description))
    public = {
        module: " ".join(name for name in names.split() if is_public_name(f"gosgd.{module}.{name}"))
        for module, names in defined.items()
        if module not in internal
    }
    (HERE / f"modules_{commit}.json").write_text(json.dumps(public, indent=0, sort_keys=True) + "\n")


def public_modules(tree, modules):
    """Return those of `modules` that an earlier release had, or that the Python reference names or links to."""
    records = [json.loads(path.read_text()) for path in tree.glob("tests/releases/modules_*.json")]
    released = {current_module(f"gosgd.{module}") for record in records for module in record}
    reference = (tree / "docs/reference/python.md").read_text()
    linked = {path.replace("/", ".") for path in re.findall(r"\(\.\./\.\./([\w/]+)\.py\)", reference)}
    return {module_of(path, modules) for path in released | linked | import_paths(reference)} - {""}


def public_name_filter(tree, version):
    """Return a function that tells whether a dotted name in a public module is public in this version."""
    if tuple(map(int, version.split(".")[:2])) < (0, 11):
        return lambda path: True
    released = set()
    for record in tree.glob("tests/releases/interface_*.json"):
        released.update(json.loads(record.read_text())["python"])
    for record in tree.glob("tests/releases/modules_*.json"):
        for module, names in json.loads(record.read_text()).items():
            released.update(f"gosgd.{module}.{name}" for name in names.split())
    reference = (tree / "docs/reference/python.md").read_text()
    listed = import_paths(reference)
    for name, file in re.findall(r"(\w+)`\]\(\.\./\.\./(?:gosgd/)?([\w/]+?)(?:/__init__)?\.py\)", reference):
        listed.add(f"gosgd.{file.replace('/', '.')}.{name}")
    public = listed | released | set(map(current_module, released))
    return lambda path: path in public


def module_of(path, modules):
    """Return the longest of `modules` that is a prefix of a dotted name, or "" for a name in the top-level package."""
    module = path.removeprefix("gosgd.")
    while module and module not in modules:
        module = module.rpartition(".")[0]
    return module


def definitions(tree):
    """Return the classes and functions without a leading underscore in each module."""
    modules = {}
    for package in (tree / "gosgd").glob("*/__init__.py"):
        for path in package.parent.rglob("*.py"):
            module = ".".join(path.relative_to(tree / "gosgd").with_suffix("").parts).removesuffix(".__init__")
            nodes = [
                node for node in ast.parse(path.read_text()).body if isinstance(node, ast.ClassDef | ast.FunctionDef)
            ]
            if path.stem != "__main__":
                modules[module] = " ".join(node.name for node in nodes if not node.name.startswith("_"))
    return modules


def exporting_modules(tree):
    """Return the names of the modules that have `__all__`."""
    modules = ["gosgd"]
    for package in ("configs", "gossip", "launch", "regularizers", "trainers"):
        for path in sorted((tree / package).rglob("*.py")):
            if re.search(r"^__all__ =", path.read_text(), re.MULTILINE):
                parts = path.relative_to(tree).with_suffix("").parts
                modules.append(".".join(["gosgd", *parts]).removesuffix(".__init__"))
    return modules


def import_paths(text):
    """Return the dotted gosgd names in a text. These include file names such as gosgd.md, which are not objects."""
    paths = set(re.findall(r"\bgosgd(?:\.\w+)+", text))
    for module, names in re.findall(r"from (gosgd[\w.]*) import (\w+(?:, \w+)*)", text):
        paths |= {f"{module}.{name}" for name in names.split(", ")}
    return paths


def public_entries(entries, code):
    """Return the entries without non-public members.

    A class with several paths lists its members under the shortest.
    """
    objects = {path: resolve(path) for path in entries if ":" not in path}
    public = {path: entries[path] for path in objects}
    for path, entry in entries.items():
        owner, _, name = path.partition(":")
        if name and is_public(name, entry, entries[owner], code):
            shortest = min((other for other in objects if objects[other] is objects[owner]), key=len)
            public[f"{shortest}:{name}"] = entry
    return public


def is_public(name, entry, owner, code):
    """Methods and properties are public unless their name is private; attributes only if the manual uses them."""
    if name.startswith("__") or name in owner["abstract"]:
        return True
    if entry["kind"] == "attribute":
        return bool(re.search(rf"\b(exchange|job|self)\.{name}\b|^    {name} = ", code, re.MULTILINE))
    return not name.startswith("_")


def one_entry_a_line(description):
    sections = []
    for section, entries in description.items():
        lines = [f"  {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries)]
        sections.append(f" {json.dumps(section)}: {{\n" + ",\n".join(lines) + "\n }")
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    record(sys.argv[1])
