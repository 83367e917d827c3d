"""Entry point of the command `gosgd`.

Exit codes: 0 done, 2 invalid input (one or two lines, no traceback), 1 any other failure, 128 + N after signal N.
"""

import atexit
import errno
import os
import select
import signal
import sys
from collections.abc import Sequence

from gosgd.launch.errors import (
    DONE,
    FAILED,
    INVALID_INPUT,
    convert_path_errors,
    exit_code,
    print_message,
    report_error,
)
from gosgd.utils.errors import LINUX_REQUIRED

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one subcommand; returns the exit code."""
    if sys.platform == "win32":  # it lacks the signals that the next import needs
        print_message(LINUX_REQUIRED)
        return INVALID_INPUT
    from gosgd.launch.process_setup import fork_by_default, restore_standard_streams, skip_final_collection

    if arguments is None:
        atexit.register(skip_final_collection)
    restore_standard_streams()
    fork_by_default()
    try:
        exit_status = _run(arguments)
    except SystemExit as end:
        exit_status = exit_code(end)
    try:
        sys.stdout.flush()
    except BrokenPipeError:  # stdout was piped to a program that has exited, such as `head`
        _discard_output()
    except OSError as error:
        _discard_output()
        print_message(f"standard output: {error.strerror}")
        return FAILED
    return exit_status


def _run(arguments: Sequence[str] | None) -> int:
    try:
        from gosgd.launch.cli.parser import parse

        args = parse(arguments)
        with convert_path_errors():
            return int(args.function(args))
    except KeyboardInterrupt:
        print_message("interrupted")
        return 128 + signal.SIGINT
    except BrokenPipeError as error:
        if not _is_stdout_closed():  # some other pipe broke, such as one in user code, so it is a real error
            return report_error(error)
        _discard_output()
        return DONE
    except Exception as error:
        from gosgd.configs.user_code_location import raised_in_user_code

        if isinstance(error, OSError) and error.errno in _DISK_FULL_ERRNOS and not raised_in_user_code(error):
            if error.filename is None:
                _discard_output()
            print_message(f"{error.filename or 'standard output'}: {error.strerror}")
            return FAILED
        if sys.platform != "linux" and isinstance(error, (AttributeError, ImportError, OSError)):
            # Not checked up front, because `status` and `recipes` work on macOS.
            print_message(f"{LINUX_REQUIRED}; got {type(error).__name__}: {error}")
            return INVALID_INPUT
        return report_error(error)


def _is_stdout_closed() -> bool:
    """Return whether stdout is a pipe whose reader, such as `head`, has exited."""
    poller = select.poll()
    poller.register(1, 0)
    return any(event & (select.POLLERR | select.POLLHUP) for _, event in poller.poll(0))


def _discard_output() -> None:
    """Redirect stdout to /dev/null after a write error, so that flushing it at exit does not fail again."""
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, sys.stdout.fileno())
    os.close(devnull)
