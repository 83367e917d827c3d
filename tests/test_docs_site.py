"""Tests the manual's Sphinx extensions on a small repository. `make docs` builds the real site."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.browser import browse

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parent.parent
FILES = {
    "README.md": "# Project\n",
    "docs/README.md": "# Index\n\n## First steps\n\n- [Start](start.md): the first page\n- [Sizes](sizes.md): more\n",
    "docs/sizes.md": "# Sizes\n\n## Batch size\n\nChoose it.\n\n## The largest batch size\n\nMemory limits it.\n",
    "docs/start.md": "# Begin\n\n[A folder](../code) and [a file](../code/a.py).\n\n$$x^2$$\n\n## Batch\n\nAny size.\n",
    "code/a.py": "ANSWER = 42\n",
    "code/inner/b.txt": "<b>\n",
}


def build(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, "-m", "sphinx", "--fail-on-warning", "--conf-dir", "docs", folder, folder / "build"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    done = build(folder, FILES)
    assert done.returncode == 0, done.stderr
    return folder / "build"


def test_the_sidebar_has_the_groups_and_titles_of_the_index(site):
    front_page = (site / "README.html").read_text()
    assert "First steps" in front_page
    assert 'href="docs/start.html">Start</a>' in front_page


def test_links_to_files_and_folders_lead_to_their_content(site):
    page = (site / "docs/start.html").read_text()
    assert 'href="../source/code.html"' in page
    assert 'href="../source/code/a.py.html"' in page
    assert 'href="code/inner.html"' in (site / "source/code.html").read_text()
    assert "ANSWER" in (site / "source/code/a.py.html").read_text()
    assert "&lt;b&gt;" in (site / "source/code/inner/b.txt.html").read_text()


def test_formulas_need_nothing_from_another_host(site):
    page = (site / "docs/start.html").read_text()
    assert "<msup>" in page
    assert 'src="http' not in page


def test_the_search_lists_each_page_once_ranks_by_heading_and_tolerates_an_unknown_word(site, tmp_path):
    url = f"{(site / 'search.html').as_uri()}?q=batch+size+zebra"
    page = browse(url, tmp_path, "--virtual-time-budget=10000", "--dump-dom")
    results = page.partition('class="search">')[2].partition("</ul>")[0]
    assert re.findall(r'href="docs/(\w+)\.html', results) == ["sizes", "start"]


def test_a_broken_link_and_a_page_that_the_index_lacks_fail_the_build(tmp_path):
    done = build(tmp_path, FILES | {"docs/lost.md": "# Lost\n\n[Gone](../code/gone.py)\n"})
    assert done.returncode != 0
    assert "code/gone.py" in done.stderr
    assert "isn't included in any toctree" in done.stderr
