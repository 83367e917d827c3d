"""Lets links to files and folders of the repository lead to pages of the site that show them."""

import html
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import TextLexer, get_lexer_for_filename
from pygments.util import ClassNotFound
from sphinx.application import Sphinx

_FOLDER = "source"
_LINK = re.compile(r"(?<!!)(\[[^][]*\])\(([\w./-]+)\)")
_IMAGES = (".png", ".svg")
_PAGE = """\
<!doctype html>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>
body {{ font-family: sans-serif; margin: 2em; line-height: 1.5; }}
.linenos {{ margin-right: 1em; }}
{style}
</style>
<p><a href="{manual}">The manual</a></p>
<h1>{title}</h1>
{content}
"""


def _source(app: Sphinx, page: str, target: str) -> Path | None:
    """Return the file or folder that a link names. Sphinx resolves links to pages, and warns of broken ones."""
    path = Path(os.path.normpath(Path(app.srcdir, page).parent / target))
    return path if path.exists() and path.suffix != ".md" else None


def _output(app: Sphinx, source: Path) -> Path:
    path = Path(app.outdir, _FOLDER, source.relative_to(app.srcdir))
    return path if source.suffix in _IMAGES else path.with_name(f"{path.name}.html")


def _rewrite_links(app: Sphinx, page: str, text: list[str]) -> None:
    def rewritten(link: re.Match[str]) -> str:
        source = _source(app, page, link[2])
        if source is None:
            return link[0]
        address = os.path.relpath(_output(app, source), Path(app.outdir, page).parent)
        return f"{link[1]}({address}){{.external}}"  # with this class, MyST leaves the address as it is

    text[0] = _LINK.sub(rewritten, text[0])


def _entries(folder: Path) -> list[Path]:
    return sorted(path for path in folder.iterdir() if not path.name.startswith((".", "__pycache__")))


def _with_content(source: Path) -> Iterator[Path]:
    yield source
    if source.is_dir():
        for entry in _entries(source):
            yield from _with_content(entry)


def _write(app: Sphinx, source: Path) -> None:
    output = _output(app, source)
    output.parent.mkdir(parents=True, exist_ok=True)
    if source.suffix in _IMAGES:
        shutil.copyfile(source, output)
        return
    formatter = HtmlFormatter(linenos="inline")
    if source.is_dir():
        addresses = {entry.name: _output(app, entry).relative_to(output.parent) for entry in _entries(source)}
        content = "<br>".join(f'<a href="{address}">{html.escape(name)}</a>' for name, address in addresses.items())
    else:
        try:
            lexer = get_lexer_for_filename(source.name)
        except ClassNotFound:
            lexer = TextLexer()
        content = highlight(source.read_text(), lexer, formatter)
    title = html.escape(str(source.relative_to(app.srcdir)))
    manual = os.path.relpath(Path(app.outdir, "index.html"), output.parent)
    style = formatter.get_style_defs()  # type: ignore[no-untyped-call]
    output.write_text(_PAGE.format(title=title, style=style, manual=manual, content=content))


def _write_sources(app: Sphinx, error: Exception | None) -> None:
    if error is not None:
        return
    sources: set[Path] = set()
    for page in app.env.found_docs:
        for _, target in _LINK.findall(app.env.doc2path(page).read_text()):
            if (source := _source(app, page, target)) is not None:
                sources.update(_with_content(source))
    for source in sources:
        _write(app, source)


def setup(app: Sphinx) -> None:
    """Rewrite the links when a page is read, and write their targets after the site."""
    app.connect("source-read", _rewrite_links)
    app.connect("build-finished", _write_sources)
