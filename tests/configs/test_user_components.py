"""Error messages for custom components that cannot be imported or called."""

import re
from pathlib import Path

import pytest
from torch.utils.data import DataLoader, Dataset

from gosgd.configs import import_object
from gosgd.configs.component_registry import Registry
from gosgd.configs.user_code_location import format_user_error

MODULES = {
    "own_missing": (
        "import not_to_be_found",
        r"No module named 'not_to_be_found'; is the module installed or on PYTHONPATH\?",
    ),
    "own_attribute": (
        "import os\nos.no_such_thing",
        r"AttributeError: module 'os' has no attribute 'no_such_thing' \(.*own_attribute.py, line 2\)",
    ),
    "own_syntax": ("def net(:", r"SyntaxError: .* \(own_syntax.py, line 1\)$"),
    "own_value": ("raise KeyError('width')", r"KeyError: 'width' \(.*own_value.py, line 1\)"),
    "own_script": (
        "import argparse\nargparse.ArgumentParser().parse_args(['train', 'job.yaml'])",
        r"SystemExit: 2 \(.*own_script.py, line 2\); put parse_args\(\) ",
    ),
    "own_json": ("import json\njson.loads('{')", r"JSONDecodeError: .* \(.*own_json.py, line 2\)"),
}


@pytest.mark.parametrize("name", MODULES)
def test_import_failure_reports_cause_and_line(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, said = MODULES[name]
    (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(ValueError, match=f"^cannot import '{name}' for '{name}:Net': {said}"):
        import_object(f"{name}:Net")


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("math:no_such_thing", "module 'math' has no 'no_such_thing'"),
        ("math:", "got 'math:', expected 'package.module:name'"),
        (":pi", "got ':pi', expected 'package.module:name'"),
        ("./models/net.py:Net", "expected a module name as in an import statement; write 'models.net:Net'"),
        ("queue:Net", r"module 'queue' has no 'Net' \(.*/queue.py\)"),
    ],
)
def test_unresolvable_import_path_is_rejected(path: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        import_object(path)


def test_lazy_import_failure_reports_cause_and_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "own_lazy.py").write_text("def __getattr__(name):\n    import not_to_be_found\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(ValueError, match=r"^cannot get 'own_lazy:Net': ModuleNotFound.*\(.*own_lazy.py, line 2\)$"):
        import_object("own_lazy:Net")


class Failing(Dataset[int]):
    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> int:
        return {"image": index}["sample"]


def test_exception_message_shows_location_only_for_user_code() -> None:
    def fails(option: object) -> None:
        raise KeyError(option)

    for raises, expected in (
        (lambda: fails("width"), rf"'width' \({__file__}, line \d+\)"),
        (lambda: Registry[object]("model").get("none"), "got unknown model 'none', [^(]*"),
        (lambda: next(iter(DataLoader(Failing(), num_workers=1))), rf"'sample' \({__file__}, line \d+\)"),
    ):
        with pytest.raises((KeyError, ValueError)) as caught:
            raises()
        assert re.fullmatch(expected, format_user_error(caught.value))
