"""A plugin for `pytest --list-skipped FILE`. `pytest @FILE` then runs those tests, for example with another Python."""

from pathlib import Path


def pytest_addoption(parser):
    parser.addoption("--list-skipped", type=Path, metavar="FILE", help="write the names of the skipped tests to FILE")


def pytest_terminal_summary(terminalreporter, config):
    if path := config.option.list_skipped:
        # Leave out the ids of the cases, which may differ in another environment.
        names = {report.nodeid.partition("[")[0] for report in terminalreporter.stats.get("skipped", ())}
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{name}\n" for name in sorted(names)))
