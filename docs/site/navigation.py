"""Makes the sidebar from the lists in docs/README.md, so that a page is listed in one place."""

import posixpath
import re
from collections.abc import Iterable
from pathlib import Path

from sphinx.application import Sphinx

_INDEX = "docs/README.md"
_SECTION = re.compile(r"^## (.*)\n((?:(?!## ).*\n)*)", re.MULTILINE)
_LISTED_PAGE = re.compile(r"^- \[([^]]+)\]\(([^)]+)\.md\)", re.MULTILINE)


def _toctree(options: str, entries: Iterable[str]) -> str:
    return "\n".join(["\n```{toctree}", ":hidden:", options, "", *entries, "```\n"])


def _sidebar(index: str) -> str:
    """Return a group of pages for each section of the index that lists some."""
    groups = [_toctree("", ["Overview <self>", f"All pages <{_INDEX}>"])]
    for caption, text in _SECTION.findall(index):
        pages = _LISTED_PAGE.findall(text)
        entries = [f"{title} <{posixpath.normpath(f'docs/{page}')}>" for title, page in pages]
        if entries:
            groups.append(_toctree(f":caption: {caption}", entries))
    return "".join(groups)


def _append_toctrees(app: Sphinx, page: str, source: list[str]) -> None:
    if page == app.config.root_doc:
        app.env.note_dependency(_INDEX)
        source[0] += _sidebar(Path(app.srcdir, _INDEX).read_text())
    elif page == "docs/results/README":
        source[0] += _toctree(":glob:", ["*"])
    elif page == "benchmarks/README":
        source[0] += _toctree(":glob:", ["*/README"])


def setup(app: Sphinx) -> None:
    """Add the navigation to the pages when they are read. Sphinx then warns of a page that the index lacks."""
    app.connect("source-read", _append_toctrees)
