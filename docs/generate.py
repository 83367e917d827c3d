"""Generates the parts of this folder that come from the code: configuration.md, tables, matrices.

python -m docs.generate            writes them
python -m docs.generate --check    lists outdated files; exit code 1 if there are any

On every page, the text between one of these comments and the next `<!-- end -->` is generated:

<!-- options: exchange gosgd -->          section and name
<!-- matrix: gosgd rho=0.1 -->            method and its options, for four workers
<!-- advice: rules -->                    the advice of `gosgd explain`
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import yaml

from docs.key_reference import Key, about, keys
from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config
from gosgd.gossip.communication_matrices import first_exchange
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.launch.cli.explain import format_matrix
from gosgd.launch.tools.advice import RULES
from gosgd.regularizers import REGULARIZERS
from gosgd.trainers.config import Run, RunOptions, Train
from gosgd.trainers.data import DATA
from gosgd.trainers.models import MODELS
from gosgd.trainers.optim.learning_rate_schedule import SCHEDULES
from gosgd.trainers.optim.optimizers import OPTIMIZERS
from gosgd.trainers.tasks import TASKS

HERE = Path(__file__).parent
WORKERS = 4
REGISTRIES: dict[str, Registry[Any]] = {
    "data": DATA,
    "task": TASKS,
    "model": MODELS,
    "optimizer": OPTIMIZERS,
    "optimizer.schedule": SCHEDULES,
    "exchange": METHODS,
    "regularizers": REGULARIZERS,
}
USER_DEFINED = {
    "data": """\
`data.name: package.module:name` is a `Dataset`, a `DataLoader`, a pair (train, test) of either, or a function or
class that returns one of these: [an example](own_components.md#data). 8-bit samples are divided by 255,
floating-point samples become float32, others are unchanged. The trainer uses the keys below. A function receives every
other key, and those below for which it has a parameter.""",
    "task": """\
`task.name: package.module:Class` is a subclass of `gosgd.trainers.tasks.Task`: [an
example](own_components.md#a-task). It is created with every other key, and with `data` if it has a parameter with
this name.""",
    "model": """\
`model.name: package.module:name` is a class or function that returns an `nn.Module`: [an
example](own_components.md#a-model). It is called with every other key, and with `shape` (shape of one sample) and
`classes` (number of classes) if it has parameters with these names. The keys above do not apply.""",
    "optimizer": """\
`optimizer.name: package.module:name` is a class or function that returns a `torch.optim.Optimizer`: [an
example](own_components.md#an-optimizer). It is called with the parameters and every key that is not listed below.""",
    "optimizer.schedule": """\
`optimizer.schedule.name: package.module:name` is a function that is called with `step`, `total_steps` and every
other key, and returns the factor on the learning rate.""",
    "exchange": """\
`exchange.method: package.module:Class` is a subclass of `gosgd.Exchange`: [how to write one](contributing.md). Its
options define the keys. To change only the receivers of messages, a function suffices
([`exchange.peers`](own_components.md#choice-of-peers)), as for a schedule of matrices
([`matrix`](methods/matrix.md)).""",
    "regularizers": """\
`regularizers[].name: package.module:Class` is a subclass of `gosgd.regularizers.Regularizer`: [how to write
one](contributing.md). Its options define the keys.""",
}
"""Description of user-defined components by section."""
_BLOCK = re.compile(r"(<!-- (options|matrix|advice): ([^\n]*?) -->\n).*?(<!-- end -->)", re.DOTALL)
_INTRODUCTION = """\
# Configuration

Generated from the schema by `python -m docs.generate`; do not edit this page.

A job is described by a YAML file or a recipe (`gosgd recipes list`). `key=value` on the command line replaces single
values: `exchange.rho=0.1`, `optimizer.schedule.name=cosine`, `regularizers='[{name: shade}]'`. Values are YAML, and
`a.b` is the key `b` of the section `a`.

Some sections name a component: `data.name`, `task.name`, `model.name`, `optimizer.name`, `exchange.method`,
`regularizers[].name`. The other keys of the section are options of this component. If the command line selects another
component, as in `exchange.method=easgd`, options in the file that it does not have are ignored, and so is a key that
excludes the given one, such as `train.epochs` for `train.steps=100`. `package.module:name` selects your own component
([examples](own_components.md)), which receives every other key.

Unknown keys and invalid values are rejected with file, line, actual and expected value. `gosgd validate FILE` checks a
file, `gosgd train FILE --print-config` prints it with every default.
"""


def main(arguments: Sequence[str]) -> int:
    """Write or check the generated files; return the exit code."""
    stale = [path for path, text in current() if not path.exists() or path.read_text() != text]
    if "--check" in arguments:
        for path in stale:
            print(f"{path.relative_to(HERE.parent)} is outdated; run python -m docs.generate")
        return int(bool(stale))
    for path, text in current():
        path.write_text(text)
    return 0


def current() -> Iterator[tuple[Path, str]]:
    """Paths and current contents of all files with generated parts."""
    yield HERE / "configuration.md", configuration()
    for path in sorted(HERE.rglob("*.md")):
        text = path.read_text()
        if _BLOCK.search(text):
            yield path, _BLOCK.sub(lambda match: f"{match[1]}{_generated(match[2], match[3])}{match[4]}", text)


def _generated(kind: str, words: str) -> str:
    if kind == "advice":
        rows = "".join(f"| {rule.situation} | {rule.choice} |\n" for rule in RULES)
        return f"\n| you have | choose |\n| --- | --- |\n{rows}\n"
    if kind == "options":
        section, name = words.split()
        return f"\n{table(keys(REGISTRIES[section].config(name)))}\n\n"
    method, *options = words.split()
    given = {name: yaml.safe_load(value) for name, _, value in (option.partition("=") for option in options)}
    config = cast(MethodConfig, METHODS.config(method).of(**given))
    event, matrix = first_exchange(config.exchanges(WORKERS), WORKERS)
    lines = "\n".join(format_matrix(matrix.tolist()))
    return f"\nK of {event}, four workers:\n\n```text\n{lines}\n```\n\n"


def configuration() -> str:
    """Content of configuration.md."""
    top = [key for key in keys(Run) if key.name in ("seed", "task")]
    parts = [_INTRODUCTION, "## Top level\n\n" + table([*_named(), *top])]
    for section, registry in REGISTRIES.items():
        parts.append(f"## {section}\n\n{_section(section, registry)}")
    parts += [
        f"## train\n\n{about(Train)}\n\n{table(keys(Train))}",
        f"## run\n\n{about(RunOptions)}\n\n{table(keys(RunOptions))}",
    ]
    return "\n\n".join(part.strip() for part in parts) + "\n"


def _named() -> list[Key]:
    meaning = "name of the run; the default of `run.dir` is runs/NAME"
    return [Key("name", "text of letters, digits, `_`, `.`, `-`", "", meaning)]


def _section(section: str, registry: Registry[Any]) -> str:
    configs = {name: registry.config(name) for name in registry.names()}
    tables = {name: keys(config) for name, config in configs.items()}
    families: dict[type[Config], list[str]] = {}
    for name, config in configs.items():
        families.setdefault(_family(config), []).append(name)
    word = registry.key
    parts = [f"`{word}` is one of {_listed(configs)}, or `package.module:name`."]
    for members in families.values():
        shared = [key for key in tables[members[0]] if all(key in tables[name] for name in members)]
        if shared and len(members) > 1:
            who = f"Every {registry.kind} takes" if len(families) == 1 else f"{_listed(members)} take"
            parts.append(f"{who}:\n\n{table(shared)}")
            tables |= {name: [key for key in tables[name] if key not in shared] for name in members}
    for name, own in tables.items():
        parts.append(f"### {section}: {name}\n\n{about(configs[name])}" + (f"\n\n{table(own)}" if own else ""))
    parts.append(f"### {section}: user-defined\n\n{USER_DEFINED[section]}")
    if options := [key for key in keys(registry.custom) if key.name != word]:
        parts.append(table(options))
    return "\n\n".join(parts)


def _family(config: type[Config]) -> type[Config]:
    """The most general configuration class with options of a component."""
    return config.__mro__[config.__mro__.index(Config) - 1]


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def table(rows: Iterable[Key]) -> str:
    """Markdown table of keys."""
    lines = ["| key | default | values | meaning |", "| --- | --- | --- | --- |"]
    for key in rows:
        default = f"`{key.default}`" if key.default else "required"
        cells = [f"`{key.name}`", default, key.kind, f"{key.meaning.rstrip('.')}." if key.meaning else ""]
        lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
