"""Formatting of sizes, numbers, tables and templates, and access to matplotlib, for all commands."""

import contextlib
import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command


def metric_format(name: str) -> str:
    """Return the format spec for a metric. Accuracies are shown as percentages."""
    if name.removeprefix("test_").removeprefix("local_") in ("mae", "rmse"):  # may be tiny or huge
        return ".6g"
    return ".2%" if name.endswith("accuracy") else ".4f"


def number(value: float | None, form: str) -> str:
    """Format a number, or return `-` for None."""
    if value is None:
        return "-"
    is_too_long = form.endswith("f") and abs(value) >= 1e15  # e.g. the loss of a diverged run
    lacks_digits = form == ".4f" and 0 < abs(value) < 1e-3
    return format(value, ".3e" if is_too_long or lacks_digits else form)


def printable(text: str) -> str:
    """Escape the control characters of a name."""
    return text if text.isprintable() else ascii(text)


def table(rows: Sequence[Sequence[str]], left: int = 1) -> str:
    """Format equal-length rows as a text table. The first `left` columns are left-aligned, the rest right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if column < left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    )


def fill_template(template: Path, **values: Any) -> str:
    """Render a Jinja template, with a `quote` filter for shell quoting. HTML templates are autoescaped."""
    import jinja2

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(template.parent),
        autoescape=template.suffix == ".html",
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["quote"] = shlex.quote
    environment.policies["json.dumps_kwargs"] = {"ensure_ascii": False}
    return environment.get_template(template.name).render(values)


def check_writable(path: Path) -> None:
    """Raise a `UserError` if an output file is not writable, so that a command fails before doing any work."""
    if path.is_dir() or not path.parent.is_dir():
        problem = "is a folder" if path.is_dir() else f"is in {path.parent}, which is not a folder"
        raise UserError(f"got {path}, which {problem}; expected a file in a folder that exists")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UserError(f"got {path}, which cannot be written; expected a file that you can write to")


def check_plot_file(path: Path) -> None:
    """Raise a `UserError` if the `--plot` file is unwritable or of an unsupported type, or matplotlib is missing."""
    suffixes = (".png", ".pdf", ".svg")
    if path.suffix.lower() not in suffixes:
        raise UserError(f"--plot: got {path}, expected a file that ends in {', '.join(suffixes)}")
    check_writable(path)
    load_pyplot("--plot")


@contextlib.contextmanager
def remove_on_write_error(path: Path) -> Iterator[None]:
    """On an `OSError`, delete the partially written file if it is new, and add its path to the error."""
    is_new_file = not path.exists()
    try:
        yield
    except OSError as error:
        if is_new_file:
            with contextlib.suppress(OSError):
                path.unlink()
        error.filename = str(path)
        raise


def write_no_follow(path: Path, content: bytes) -> None:
    """Write a file, failing if it is a symlink, which another user could have planted to overwrite a different file."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(path, flags, 0o666), "wb") as file:
        file.write(content)


def load_pyplot(purpose: str) -> Any:
    """Import pyplot with a headless backend. `purpose` names the feature, e.g. `--plot`, if matplotlib is missing."""
    os.environ["MPLBACKEND"] = "Agg"  # a backend inherited from a notebook may not be installed here
    try:
        import matplotlib
    except ImportError:
        raise UserError(f"{purpose}: matplotlib is not installed; {install_command('plots')}") from None
    matplotlib.use("Agg")
    matplotlib.rcParams["pdf.fonttype"] = 42  # TrueType, because publishers reject the default Type 3 fonts
    from matplotlib import pyplot

    return pyplot
