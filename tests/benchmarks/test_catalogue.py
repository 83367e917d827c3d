"""Every benchmark is listed in benchmarks/README.md with a valid command, and some test runs it."""

import argparse
import ast
import importlib
import re
import shlex

import pytest
from support.commands import ROOT

README = (ROOT / "benchmarks/README.md").read_text()
MODULES = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for path in (ROOT / "benchmarks").rglob("*.py")
    if "report.run(main)" in path.read_text()
]
BENCHMARKS = {module.removeprefix("benchmarks.").removesuffix(".__main__"): module for module in MODULES}
"""The module of each benchmark, by the name that follows `python -m benchmarks.`."""
STARTED_AS_COMMANDS = {
    "speed.loop": "test_step_time.py",
    "speed.overlap": "test_overlap_benchmark.py",
    "speed.step_time": "test_step_time.py",
    "simulation.": "test_simulation_benchmarks.py",
}
"""The tests that run benchmarks in a new interpreter instead of calling `main`, by a prefix of their names."""


def commands_in_tables():
    tables = re.findall(r"^\| command \|.*?(?=\n\n|\Z)", README, re.M | re.S)
    cells = [row.split("|")[1] for table in tables for row in table.splitlines()]
    return [shlex.split(command) for cell in cells for command in re.findall("`(.*?)`", cell)]


def calls(node):
    """Yield the names of called functions, except those that a test expects to fail."""
    if isinstance(node, ast.With) and "pytest.raises" in ast.unparse(node.items[0]):
        return
    if isinstance(node, ast.Call):
        yield ast.unparse(node.func)
    for child in ast.iter_child_nodes(node):
        yield from calls(child)


def imported_functions_called_in(source):
    tree = ast.parse(source)
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    origins = {alias.asname or alias.name: f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    parts = (call.partition(".") for call in calls(tree))
    return {origins[first] + dot + rest for first, dot, rest in parts if first in origins}


def is_started_as_command(name):
    files = [ROOT / "tests/benchmarks" / file for start, file in STARTED_AS_COMMANDS.items() if name.startswith(start)]
    return any(f'{name.rpartition(".")[2]}"' in file.read_text() for file in files)


def test_every_benchmark_is_cited():
    cited = {name for name, *_ in commands_in_tables()} | set(re.findall(r"python -m benchmarks\.([\w.]+)", README))
    assert cited == set(BENCHMARKS)


def test_every_benchmark_has_a_smoke_test():
    sources = [
        source for path in (ROOT / "tests").rglob("test_*.py") if "from benchmarks" in (source := path.read_text())
    ]
    called = set().union(*map(imported_functions_called_in, sources))
    not_called = [name for name, module in BENCHMARKS.items() if f"{module}.main" not in called]
    assert [name for name in not_called if not is_started_as_command(name)] == [], "add it to test_smoke_runs.py"


@pytest.mark.slow
def test_the_commands_in_the_tables_have_valid_options(monkeypatch, tmp_path):
    parse_args = argparse.ArgumentParser.parse_args

    def exit_after_parsing(parser, arguments):
        parse_args(parser, arguments)
        parser.exit(0)

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", exit_after_parsing)
    monkeypatch.chdir(tmp_path)
    for name, *options in commands_in_tables():
        with pytest.raises(SystemExit) as ended:
            importlib.import_module(BENCHMARKS[name]).main(options)
        assert ended.value.code == 0, name
