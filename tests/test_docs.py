"""Checks the README and the manual: commands run (scaled down or dry), links resolve, generated parts are current."""

import argparse
import ast
import importlib
import json
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.commands import Command, environment
from support.commands import main as forked
from support.interpreters import python, torchrun
from support.ports import free_port
from torch import nn

import gosgd
from docs import generate, plots
from docs.key_reference import keys
from gosgd.gossip.analysis import expected_error
from gosgd.gossip.communication.membership import status
from gosgd.launch.cli import main
from gosgd.launch.cli import parser as command_line

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
BENCHMARKS, RESULTS = ROOT / "benchmarks/README.md", sorted((DOCS / "results").glob("*.md"))
PAGES = [
    ROOT / "README.md",
    *sorted((ROOT / "benchmarks").rglob("README.md")),
    *sorted(page for page in DOCS.rglob("*.md") if page not in RESULTS),
]
"""The pages whose commands run here. Result pages are left out, because the benchmarks' tests run their commands."""
REALLY_RUN = [*(DOCS / "extending").glob("*.md"), *(DOCS / "regularizers").glob("*.md")]
"""Pages whose `gosgd train` commands really train, because a dry run would not test their custom code or losses."""

REPEATED = [DOCS / "guide/reports.md"]
"""Pages whose slow commands also appear in the tutorial, so they are only tested nightly."""

NOT_HERE = {
    r"make ": "builds an environment of its own; CI runs make test with the slow tests",
    r"pip install": "builds an environment of its own; make does it",
    r"kill \$\(cat ": "tests/launch/jobs/test_join.py takes a worker out of a running job",
    r"sbatch |kubectl |openssl .*kubectl": "needs a cluster",
    r"nohup ": "outlives its command: tests/launch/supervisor/test_signals.py",
    r"srun ": "needs SLURM: tests/system/test_real_slurm.py",
    r"gosgd (serve|(train|run) .*--listen|run --join \S+:)": "needs hosts: test_hosts_that_join.py",
    r"gosgd train .*--join": "needs a job that is running: tests/launch/jobs/test_join.py",
    r"gosgd (train|preview) finetune": "downloads a model: tests/trainers/models/test_pretrained.py",
    r"gosgd (sample|merge)": "needs a language model: tests/trainers/evaluation/test_final_language_model.py",
    r"gosgd calibrate": "takes minutes: tests/launch/calibration/test_calibrate.py",
    r"gosgd compare": "trains a dozen runs: tests/launch/experiments/compare/test_compare_command.py",
    r"gosgd launch slurm \S+/best\.yaml": "needs a comparison: test_compare_command.py",
    r"gosgd chaos": "takes two runs: tests/launch/chaos/test_chaos.py",
    r"gosgd doctor": "tests/launch/doctor/test_doctor.py",
    r"torchrun .* -m gosgd train": "tests/launch/cli/test_train.py",
    r"(torchrun|gosgd run) .* train.py": "a script of the reader: tests/extras/run/launcher/test_run.py",
    r"(ba)?sh benchmarks/|python -m benchmarks": "minutes to hours; tests/benchmarks run them scaled down",
    r"gosgd launch slurm (train\.py|-m) ": "needs the reader's script; see tests/launch/cluster/test_launch_scripts.py",
    r"gosgd status [\d.]+:": "needs a running job; see tests/launch/status/test_status_command.py",
}
"""Patterns of commands that this module does not run, each with the reason or the test that covers it."""

SCALED = {
    r"gosgd train .*--hosts": [],
    r"gosgd train": ["--dry-run"],
    r"gosgd sweep": ["--dry-run"],
    r"gosgd consensus": ["--dim", "20", "--steps", "50", "--repeats", "2", "--workers", "4"],
    r"gosgd analyze": ["--samples", "50", "--steps", "5"],
    r"python -m docs.generate": ["--check"],
}
"""Arguments that scale a command down, by pattern. The first matching pattern applies."""
FEW_STEPS = ["train.steps=20", "train.epochs=null", "--workers", "2"]
"""Arguments added to `gosgd train` on the pages in `REALLY_RUN`, instead of those in `SCALED`."""


def blocks(page, *languages):
    found = re.findall(r"^```(\S*)\n(.*?)^```", page.read_text(), re.M | re.S)
    return [body for language, body in found if language in languages]


def commands(page):
    """Yield the commands in the page's shell blocks, with continuation lines joined."""
    for block in blocks(page, "", "sh"):
        for line in re.sub(r"\\\n\s*", "", block).splitlines():
            if line.strip() and not line.lstrip().startswith("#"):
                yield line


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.M | re.S)


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    """Return a folder like a reader's: a finished run `runs/digits`, copies of it, and the pages' example files."""
    folder = tmp_path_factory.mktemp("reader")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
            patch.delenv(name, raising=False)
        small = ["train={steps: 60}", "run={log_every: 10, eval_every: 20}", "model={name: mlp, hidden: [16]}"]
        more = ["exchange={method: gosgd, rho: 0.3, trace: updates}", "regularizers=[{name: shade}]"]
        assert forked(["train", "digits", "--workers", "2", *small, *more]) == 0
        for name in ("traced", "seldom", "persyn", "long"):
            shutil.copytree("runs/digits", f"runs/{name}")
        for name in ("my_script.py", "divided.py"):
            shutil.copy(ROOT / "examples" / name, folder)
        Path("texts").mkdir()
        Path("texts/novel.txt").write_text("It was a dark and stormy night. " * 300)
        for page in PAGES:
            for block in blocks(page, "python", "yaml"):
                if (name := re.match(r"# (\w+\.(py|yaml))\n", block)) is not None:
                    Path(name[1]).write_text(block)
        yield folder


@pytest.fixture
def here(place, tmp_path, monkeypatch):
    """Change to a fresh copy of `place`, so that no page depends on the commands of another page."""
    shutil.copytree(place, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def fitting(table, line):
    return next((table[pattern] for pattern in table if re.match(pattern, line)), None)


def runnable(page):
    return [line for line in dict.fromkeys(commands(page)) if not fitting(NOT_HERE, line)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=pytest.mark.nightly if page in REPEATED else ()) for page in filter(runnable, PAGES)],
    ids=lambda page: str(page.relative_to(ROOT)),
)
@pytest.mark.usefixtures("few_plots")
def test_the_commands_of_a_page_run(page, here, subtests, monkeypatch):
    """The commands run in order, because one may use another's files. After a failure, the rest still run."""
    monkeypatch.setattr(plots, "HERE", here / "plots")
    monkeypatch.setattr(plots, "REPEATS", 2)  # fewer simulation repeats, because the results are not checked here
    monkeypatch.setattr(expected_error, "_SIMULATED_REPEATS", 2)
    for number, line in enumerate(runnable(page)):
        words = shlex.split(line, comments=True)
        really = words[:2] == ["gosgd", "train"] and page in REALLY_RUN
        words += FEW_STEPS if really else fitting(SCALED, line) or []
        if really or (words[1] == "train" and "--dry-run" in words):
            words.append(f"run.dir=runs/new-{number}")
        with subtests.test(line):
            try:
                code = run(words)
            except SystemExit as end:  # argparse exits instead of returning a code
                code = end.code
            assert code == 0
            if really:
                assert json.loads(Path(f"runs/new-{number}/final/summary.json").read_text())["workers"] == 2


@pytest.mark.slow
def test_the_job_of_the_readme_trains_under_torchrun_and_then_starts_on_slurm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for block in blocks(PAGES[0], "python", "yaml"):
        Path(block.splitlines()[0].removeprefix("# ")).write_text(block)
    _, start, launch, submit = (shlex.split(line) for line in commands(PAGES[0]) if re.search("job.yaml|sbatch", line))
    with Command(tmp_path, ["--standalone", *start[1:]], environment(), torchrun) as process:
        assert process.wait() == 0, process.communicate()
    model = gosgd.open_run("runs/first").load_model(model=nn.Linear(20, 1))
    assert model.weight[0].tolist() == pytest.approx([1] * 20, abs=1e-3)  # the model learns to sum its inputs
    assert main.main(launch[1:]) == 0
    assert Path(submit[1]).exists()


def run(words):
    """Run a command and return its exit code. Training runs in forks, and other gosgd commands run in this process."""
    match words:
        # No data here, so only validate.
        case ["gosgd", "train", "cifar10" | "mnist" | "fashion_mnist" as recipe, *rest]:
            return main.main(["validate", recipe, *(word for word in rest if "=" in word)])
        case ["gosgd", "train", *rest] if "--dry-run" not in rest:
            return forked(["train", *rest])
        case ["gosgd", "run", *rest]:
            return forked(["run", *rest])
        case ["gosgd", *rest]:
            return main.main([word for word in rest if word != "--real"])
        case ["python", "-m", "docs.generate", *rest]:
            return generate.main(rest)
        case ["python", "-m", "docs.plots", *rest]:
            return plots.main(rest) or 0
        case ["python", script]:
            runpy.run_path(script)
            return 0
        case ["torchrun", *rest]:
            with Command(Path.cwd(), ["--standalone", *rest], environment(), torchrun) as process:
                out, err = process.communicate()
            assert "consensus of 2 workers" in out, err
            return process.returncode
        case ["for", *_]:
            loop = re.fullmatch(r"for rank in 0 1; do (.*) python (\S+) & done; wait", " ".join(words))
            with free_port() as port, ExitStack() as stack:
                workers = []
                for rank in "01":
                    given = dict(word.split("=") for word in loop[1].replace("$rank", rank).split())
                    assert given["LOCAL_RANK"] == rank, "without it Accelerate trains on one GPU"
                    given = environment() | given | {"MASTER_PORT": str(port)}
                    workers.append(stack.enter_context(Command(Path.cwd(), [loop[2]], given, python)))
                told = [worker.communicate() for worker in workers]
            assert sum("consensus of 2 workers" in out for out, _ in told) == 1, told  # only the last worker prints it
            return max(worker.returncode for worker in workers)
    raise AssertionError(f"no way to run {shlex.join(words)}: add it to NOT_HERE with the reason, or here")


class Understood(Exception):  # noqa: N818 (nothing is wrong)
    """Raised instead of running a benchmark, as soon as it has parsed its options."""


def test_commands_of_benchmarks_use_existing_options(monkeypatch):
    def parse_args(parser, arguments):
        _, unknown = parser.parse_known_args(arguments)
        raise Understood(unknown)

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_args)
    monkeypatch.chdir(ROOT)  # benchmarks must run in a checkout, and the `place` fixture may have changed directory
    found = {}
    for page in [*PAGES, *RESULTS]:
        for module, words in re.findall(r"python -m (benchmarks(?:\.\w+)+)([^`\n#]*)", page.read_text()):
            found[module, words.strip()] = page
    for rows in re.findall(r"^\| command \|.*\n((?:\|.*\n)+)", BENCHMARKS.read_text(), re.M):
        first_cells = " ".join(row.split("|")[1] for row in rows.splitlines())
        for command in re.findall(r"`([^`]+)`", first_cells):  # these tables omit `python -m benchmarks.`
            module, _, words = command.partition(" ")
            found[f"benchmarks.{module}", words] = BENCHMARKS
    for (module, words), page in found.items():
        there = importlib.import_module(module)
        whole = importlib.import_module(f"{module}.__main__") if hasattr(there, "__path__") else there
        assert callable(whole.main)
        if not words:  # the text only mentions the benchmark, which may have required options
            continue
        with pytest.raises(Understood) as understood:
            whole.main(shlex.split(re.sub(r"[][]", "", words)))
        assert understood.value.args == ([],), f"{page}: python -m {module} {words}"
    assert {module for module, _ in found} > {
        "benchmarks.speed.exchange",
        "benchmarks.papers",
        "benchmarks.other_libraries",
    }
    for script in {name for page in PAGES for name in re.findall(r"\bbash (benchmarks/\S+\.sh)", page.read_text())}:
        assert subprocess.run(["bash", "-n", script], cwd=ROOT).returncode == 0, script


def test_commands_in_sentences_use_existing_options():
    parsers = next(action for action in command_line.parser()._actions if action.dest == "command").choices
    found = 0
    for page in PAGES:
        for command in re.findall(r"`gosgd ([^`]+)`", prose(page)):
            name, *rest = command.split()
            is_format_tag = re.fullmatch(r"(checkpoint|central variable) \d+", command)
            if name.startswith("-") or is_format_tag:
                continue
            assert name in parsers, f"{page.name}: gosgd {command}"
            help_text = parsers[name].format_help()
            for option in (word for word in rest if word.startswith("--")):
                assert option in help_text or option == "--help", f"{page.name}: gosgd {command}"
            found += 1
    assert found > 10


def anchors(page):
    """Return the anchors that GitHub generates for the page's headings, which links can use after `#`."""
    return {
        re.sub(r"[^\w -]", "", name.lower()).replace(" ", "-") for name in re.findall(r"^#+ (.*)$", prose(page), re.M)
    }


def test_links_point_to_existing_files_and_headings():
    for page in [*PAGES, *RESULTS]:
        for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
            if re.match(r"\w+:", target):
                continue
            path, _, anchor = target.partition("#")
            there = page.parent / path if path else page
            assert there.exists(), f"{page.name}: {target}"
            assert not anchor or anchor in anchors(there), f"{page.name}: {target}"


def test_each_guarantee_links_to_one_existing_test():
    """Each link's text must be a substring of the test's name, so that it works with `pytest -k`."""
    section = (DOCS / "extras/scripts.md").read_text().partition("\n## Guarantees\n")[2].partition("\n## ")[0]
    _header, _rule, *rows = (line for line in section.splitlines() if line.startswith("|"))
    assert rows
    for row in rows:
        _case, result, test = row.strip("| ").split(" | ")
        assert result.startswith(("bitwise identical", "equal up to rounding", "differs")), row
        link = re.fullmatch(r"\[`(\w+)`\]\((\.\./\.\./tests/\S+\.py)\)", test)
        assert link, row
        names = re.findall(r"^def (test_\w+)", (DOCS / "extras" / link[2]).read_text(), re.M)
        assert sum(link[1] in name for name in names) == 1, row


def test_generated_parts_are_current():
    stale = [path.name for path, text in generate.current() if not path.exists() or path.read_text() != text]
    assert stale == [], "run python -m docs.generate"


def test_the_reference_describes_every_exported_name():
    reference = (DOCS / "reference/python.md").read_text()
    for module in (gosgd, gosgd.regularizers):
        for name in set(module.__all__) - {"regularizers"}:
            assert f"`{module.__name__}.{name}`" in reference, name
            assert getattr(module, name).__doc__, f"{name} has no docstring"


def test_the_reference_lists_the_classes_that_the_examples_import():
    reference = (DOCS / "reference/python.md").read_text()
    for path in [*PAGES, *(ROOT / "examples").glob("*.py")]:
        for names in re.findall(r"^\+?from gosgd\S* import (.+)", path.read_text(), re.M):
            assert [name for name in names.split(", ") if f".{name}`" not in reference] == [], path.name


@pytest.mark.slow
def test_the_messages_on_the_page_about_troubleshooting_are_in_the_source():
    folders = ("configs", "gosgd/extras", "gosgd/utils", "gossip", "launch", "trainers")
    sources = [path for name in folders for path in (ROOT / name).rglob("*.py")]
    nodes = (node for path in sources for node in ast.walk(ast.parse(path.read_text())))
    texts = "\n".join(node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
    section = (
        (DOCS / "guide/troubleshooting.md").read_text().partition("\n## Error messages\n")[2].partition("\n## ")[0]
    )
    parts = [part for message in re.findall(r"^\| `([^`]+)` \|", section, re.M) for part in message.split(" … ")]
    assert parts
    assert [part for part in parts if part not in texts] == []


def test_the_table_of_states_has_the_legal_transitions():
    rows = re.findall(r"^\| `([A-Z]+)` \|.*\|(.*)\|$", (DOCS / "development/protocols.md").read_text(), re.M)
    documented = {state: set(re.findall(r"`(\w+)`", following)) for state, following in rows}
    assert documented == {state.name: {one.name for one in legal} for state, legal in status._NEXT_STATES.items()}


def test_every_key_of_the_configuration_is_explained():
    tables = [generate.table(keys(one.config(name))) for one in generate.REGISTRIES.values() for name in one.names()]
    text = "\n".join([generate.configuration(), *tables])
    rows = [line.split(" | ") for line in text.splitlines() if line.startswith("| `")]
    assert len(rows) > 150
    assert [row[0] for row in rows if len(row) < 4 or len(row[-1].strip(" |")) < 4] == []
    assert [row[:3] for row in rows if row[2] != row[2].lower()] == [], "a class's name in place of what it takes"
    assert not [row for row in rows for word in row if re.search(r"\b(gossip|trainers|launch)\.\w", word)]


def test_every_component_has_a_page():
    index = (ROOT / "docs/README.md").read_text()
    names = [f"methods/{name}.md" for name in generate.METHODS.names()]
    names += [f"regularizers/{name}.md" for name in generate.REGULARIZERS.names()]
    for name in names:
        page = (ROOT / "docs" / name).read_text()
        assert f"({name})" in index
        assert "<!-- options: " in page
        assert f"../plots/{Path(name).stem}.png" in page


@pytest.mark.slow
def test_every_figure_of_a_run_is_explained(place):
    text = (ROOT / "docs/reference/metrics.md").read_text()
    written = [place / "runs/digits/metrics.jsonl", *place.glob("runs/digits/workers/*/*.jsonl")]
    figures = [json.loads(path.read_text().splitlines()[-1]) for path in written]
    summary = json.loads((place / "runs/digits/final/summary.json").read_text())
    keys = {key for one in [*figures, *(line.get("exchange", {}) for line in figures), summary] for key in one}
    for method, options in {"persyn": {"tau": 2}, "easgd": {}, "matrix": {"schedule": "ring"}}.items():
        exchange = gosgd.build(method, nn.Linear(2, 2), **options)
        keys |= set(exchange.stats())
        exchange.close()
    assert {key for key in keys if f"`{key}`" not in text} == set()


def subparsers(parser):
    """Yield the parsers of all subcommands, recursively."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for inner in action.choices.values():
                yield inner
                yield from subparsers(inner)


def test_every_command_says_what_it_does_and_has_examples_in_its_help():
    found = {parser.prog: parser for parser in subparsers(command_line.parser())}
    assert {"gosgd train", "gosgd recipes list", "gosgd recipes copy", "gosgd launch slurm"} < set(found)
    for name, parser in found.items():
        assert re.search(r"^examples?:\n", parser.format_help(), re.M), name
        assert f"  {name}" in parser.epilog, name
        assert parser.description, name
