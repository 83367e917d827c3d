"""Formats the results table of `gosgd report` as LaTeX."""

import itertools
import unicodedata
from collections.abc import Iterable, Sequence

from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.groups import SeedGroup
from gosgd.launch.experiments.report.notes import notes
from gosgd.launch.experiments.report.verdict import ComparisonVerdict

_MAX_COLUMNS = 7
"""Number of columns that fit on a page. A wider table drops all metrics but the first and the one in `--target`."""
# pdfLaTeX cannot typeset Greek letters in text, and names such as "ρ=0.1" are common.
_GREEK_NAMES = {
    letter: unicodedata.name(letter).split()[-1].replace("LAMDA", "LAMBDA")
    for letter in "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΦΨΩ"
}
_SYMBOLS = "±≤≥∞≈≠∇∂√∑∈→ϵϕϑℓ"
_SYMBOL_NAMES = "pm leq geq infty approx neq nabla partial surd Sigma in to epsilon phi vartheta ell"
_ESCAPES = {
    **{letter: rf"$\{name.lower() if letter.islower() else name.title()}$" for letter, name in _GREEK_NAMES.items()},
    **{character: rf"\{character}" for character in "&%$#_{}"},
    **{character: f"{{{character}}}" for character in "[]*"},  # unbraced, LaTeX would parse them as \\[...] or \\*
    **{character: f"${character}$" for character in "<>|"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    **{symbol: rf"$\{name}$" for symbol, name in zip(_SYMBOLS, _SYMBOL_NAMES.split(), strict=True)},
    "\N{MINUS SIGN}": "$-$",
    "\N{PRIME}": "$'$",
}
_TEXT_CHARACTERS = "ßæÆœŒøØłŁµ°²³·×÷–—‘’“”…"  # noqa: RUF001


def escape(text: str) -> str:
    """Escape LaTeX's special characters."""
    return "".join(_ESCAPES.get(character, character) for character in text)


def unsupported_characters(table: bytes) -> list[str]:
    """Return the characters outside of comments that pdfLaTeX cannot typeset without additional packages."""
    text = "".join(line for line in table.decode().splitlines() if not line.startswith("%"))
    return [character for character in dict.fromkeys(text) if not _is_supported(character)]


def _is_supported(character: str) -> bool:
    parts = unicodedata.normalize("NFD", character)
    is_latin = parts[0].isascii() and character <= "ž" and "\N{COMBINING OGONEK}" not in parts
    return is_latin or character in _TEXT_CHARACTERS


def latex_table(groups: Sequence[SeedGroup]) -> bytes:
    """Return the summary table as a LaTeX `tabular`, with the footnotes as comments."""
    headings, titles, *rows = tables.summary_rows(groups)
    if len(titles) > _MAX_COLUMNS:
        headings, titles, *rows = tables.summary_rows(groups, metrics=1)
    heading_cells, cmidrules = [], []
    first_column = 1
    for heading, columns in itertools.groupby(headings):
        span = len(list(columns))
        heading_cells.append(rf"\multicolumn{{{span}}}{{c}}{{{escape(heading)}}}")
        if heading:
            cmidrules.append(rf"\cmidrule(lr){{{first_column}-{first_column + span - 1}}}")
        first_column += span
    header = [" & ".join(heading_cells) + r" \\ " + " ".join(cmidrules), _format_row(["", *titles[1:]])]
    return _tabular(notes(groups), "l" + "r" * (len(titles) - 1), [header, list(map(_format_row, rows))])


def verdict_latex_table(verdict: ComparisonVerdict) -> bytes:
    """Return the table of a comparison, with its verdict as comments. The settings would not fit on a page."""
    titles, *rows = (_format_row([name, *numbers]) for name, _, *numbers in verdict.table())
    blocks = [[titles], rows[: len(verdict.rows)], rows[len(verdict.rows) :]]
    return _tabular(verdict.text, "l" + "r" * (len(verdict.table()[0]) - 2), [block for block in blocks if block])


def _tabular(comments: Iterable[str], alignment: str, blocks: Sequence[Sequence[str]]) -> bytes:
    lines = [
        r"% Needs \usepackage{booktabs}. Cells are the mean and the sample standard deviation over the runs.",
        *(f"% {tables.printable(comment)}" for comment in comments),
        rf"\begin{{tabular}}{{{alignment}}}",
        r"\toprule",
        "\n\\midrule\n".join("\n".join(block) for block in blocks),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "".join(f"{line}\n" for line in lines).encode(errors="replace")


def _format_row(cells: Sequence[str]) -> str:
    return " & ".join(map(escape, cells)).replace(r" $\pm$ ", r"\,$\pm$\,") + r" \\"
