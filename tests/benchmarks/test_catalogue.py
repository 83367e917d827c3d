"""The commands in benchmarks/README.md are valid."""

import argparse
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


def commands_in_tables():
    tables = re.findall(r"^\| command \|.*?(?=\n\n|\Z)", README, re.M | re.S)
    cells = [row.split("|")[1] for table in tables for row in table.splitlines()]
    return [shlex.split(command) for cell in cells for command in re.findall("`(.*?)`", cell)]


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
