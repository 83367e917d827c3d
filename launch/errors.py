"""Exit codes and error messages of the command line.

Other gosgd modules are imported lazily, so that their slow import happens after Ctrl-C handling is set up.
"""

import contextlib
import errno
import os
import sys
import traceback
from collections.abc import Iterator

DONE, FAILED, INVALID_INPUT = 0, 1, 2  # process exit codes
CHECKPOINT_FAILED = 74
"""Exit code with which a worker tells its launcher that it stopped cleanly but could not write its last checkpoint."""
FAILED_AFTER_TRAINING = 76
"""Exit code of a worker whose `loop` function has raised an error after the last step."""
FAILED_CHECK = 77
"""Exit code with which a worker tells its launcher that a named check has stopped it, so that no restart can help."""
_MAX_DETAIL_LENGTH = 1000
_UNUSABLE_PATH_ERRNOS = (
    errno.ENAMETOOLONG,
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.ELOOP,
)


class RunFailedError(Exception):
    """The run failed for a reason other than invalid input or a bug in gosgd. The message gives the cause."""


class RunDivergedError(RunFailedError):
    """The weights contain NaN or Inf, so a restart would fail too."""


@contextlib.contextmanager
def convert_path_errors() -> Iterator[None]:
    """Convert an `OSError` about an unusable path into a `UserError`, because paths are user input."""
    try:
        yield
    except UnicodeEncodeError as error:
        if sys.getfilesystemencoding() == "utf-8":
            raise
        from gosgd.utils.errors import UserError, clip

        raise UserError(
            f"got {clip(error.object, 100)!r}, expected only characters of the locale's encoding,"
            f" {sys.getfilesystemencoding()}; set the environment variable PYTHONUTF8=1"
        ) from error
    except OSError as error:
        cwd_deleted = error.filename is None and error.errno == errno.ENOENT and not _has_working_directory()
        if not cwd_deleted and (error.filename is None or error.errno not in _UNUSABLE_PATH_ERRNOS):
            raise
        from gosgd.utils.errors import UserError

        if cwd_deleted:
            raise UserError(
                "the working directory no longer exists; cd to an existing directory (if it was recreated, cd into it"
                " again)"
            ) from error
        raise UserError(
            f"got {os.fsdecode(error.filename)}, which cannot be used ({error.strerror}); expected another path"
        ) from error


def _has_working_directory() -> bool:
    try:
        return bool(os.getcwd())  # noqa: PTH109 (importing pathlib would slow down startup)
    except FileNotFoundError:
        return False


def report_error(error: Exception) -> int:
    """Print an error and return the exit code.

    Invalid input and failed runs print one or two lines. Any other exception is a bug and prints a full traceback.
    """
    from gosgd.configs.user_code_location import format_user_error, is_user_error

    if is_user_error(error):
        print_message(format_user_error(error))
        return INVALID_INPUT
    if isinstance(error, RunFailedError):
        print_message(str(error))
    else:
        traceback.print_exception(error)
    return FAILED


def exit_code(end: SystemExit) -> int:
    """Return the exit code for a `SystemExit`. As in Python, a non-integer code is printed and gives exit code 1."""
    if end.code is None or isinstance(end.code, int):
        return end.code or DONE
    print_message(str(end.code))
    return FAILED


def print_message(text: str) -> None:
    """Print a message of at most two lines on stderr."""
    first_line, *remaining_lines = [line.strip() for line in text.splitlines() if line.strip()] or ["failed"]
    second_line = " ".join(remaining_lines)
    with contextlib.suppress(OSError):  # the terminal may have been closed
        print(
            "\n".join([f"gosgd: {first_line}", *([second_line[:_MAX_DETAIL_LENGTH]] if second_line else [])]),
            file=sys.stderr,
            flush=True,
        )


def last_logged_message(log: str) -> str:
    """Extract the last `gosgd: ...` message (up to two lines, without the prefix) from a log, or "" if it has none."""
    _, matched_prefix, log_tail = f"\n{log}".rpartition("\ngosgd: ")
    return "\n".join(log_tail.splitlines()[:2]) if matched_prefix else ""
