"""The command that error messages suggest for installing an extra, given that gosgd is not on PyPI."""

import json
import re
from pathlib import Path

import pytest

from gosgd.utils.installed_packages import install_command

ROOT = Path(__file__).parent.parent.parent
IN_A_CHECKOUT = "pip install '.[plots]' in a checkout of gosgd"


@pytest.mark.parametrize(
    ("origin", "expected"),
    [
        ({"url": "file://HERE/my%20checkout", "dir_info": {}}, "pip install 'HERE/my checkout[plots]'"),
        ({"url": "file://HERE", "dir_info": {"editable": True}}, "pip install -e 'HERE[plots]'"),
        ({"url": "file://HERE/gosgd.whl", "archive_info": {}}, "pip install 'HERE/gosgd.whl[plots]'"),
        (
            {"url": "https://example.org/gosgd.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            "pip install 'gosgd[plots] @ git+https://example.org/gosgd.git@abc'",
        ),
        ({"url": "file://HERE/deleted", "dir_info": {}}, IN_A_CHECKOUT),
        (None, IN_A_CHECKOUT),
    ],
)
def test_install_command_matches_original_install_source(tmp_path, monkeypatch, origin, expected):
    (tmp_path / "my checkout").mkdir()
    (tmp_path / "gosgd.whl").touch()
    installed = tmp_path / "gosgd-1.0.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Name: gosgd\nVersion: 1.0\n")
    if origin is not None:
        (installed / "direct_url.json").write_text(json.dumps(origin).replace("HERE", str(tmp_path)))
    monkeypatch.syspath_prepend(tmp_path)
    assert install_command("plots") == expected.replace("HERE", str(tmp_path))


def test_no_source_or_doc_suggests_installing_gosgd_from_pypi():
    folders = ("benchmarks", "configs", "docs", "examples", "gossip", "launch", "regularizers", "trainers")
    folders += ("gosgd/extras", "gosgd/utils")
    files = [*ROOT.glob("*.md"), *(path for folder in folders for path in (ROOT / folder).rglob("*"))]
    by_name = re.compile(r"pip install (-\S+ )*['\"]?gosgd(?!\S* @ )")
    texts = [path for path in files if path.suffix in (".py", ".md", ".sh", ".yaml", ".html")]
    assert [path.relative_to(ROOT) for path in texts if by_name.search(path.read_text())] == []
