"""Settings for all tests: import paths, thread counts, and a private shared-memory directory that is checked for leaks.

Hypothesis tests use the same examples in every run and have no deadline.
"""

import compileall
import contextlib
import functools
import gc
import importlib
import os
import shutil
import signal
import sys
import tempfile
from fnmatch import fnmatchcase
from itertools import islice
from multiprocessing import forkserver
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import settings

settings.register_profile("tests", derandomize=True, deadline=None)
settings.load_profile("tests")

os.environ.setdefault("GOSGD_SECRET", "of these tests and no others")
# Set before torch is imported, and inherited by all subprocesses: more threads than cores would slow the tests down.
os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
# With SCHED_BATCH, which subprocesses inherit, a waking thread (such as gloo's) does not preempt the running thread.
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
ON_GPUS = "GOSGD_TEST_GPU" in os.environ
"""If true, only the tests marked `gpu` run. Otherwise only the other tests run, which expect CPU workers."""
if not ON_GPUS:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
else:  # otherwise torchrun and the libraries would initialize CUDA, and their forked children could not use it
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

# A shell's background job ignores SIGINT (and SIGHUP under nohup). Do not let the test processes inherit that.
for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, handler)

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE.parent), str(HERE)]
pytest_plugins = ["support.parallel", "support.skipped_tests"]
MODULES = ("benchmarks", "configs", "docs", "gosgd", "gossip", "launch", "regularizers", "tests", "trainers")
LONGEST_FIRST = (
    "benchmarks",
    "gossip/compression",
    "extras",
    "system",
    "launch",
    "formats",
    "gossip/simulation",
    "trainers",
    "gossip/methods",
    "regularizers",
    "gossip",
    "configs",
)
"""Test folders, ordered by the duration of their slowest file. The first match applies; unlisted files run first."""


def pytest_configure(config):
    """Precompile all modules, and create a folder for the temporary files that programs like torchrun leave behind.

    Many containers set PYTHONDONTWRITEBYTECODE, so every subprocess would otherwise compile the modules again.
    """
    for folder in MODULES:  # in this process, because a pool would start the fork server without its preloaded modules
        compileall.compile_dir(HERE.parent / folder, quiet=1)
    place = tempfile.mkdtemp(prefix="tests-", dir=tempfile.gettempdir())
    os.environ["TMPDIR"] = place
    os.environ["GOSGD_CACHE_DIR"] = place
    config.add_cleanup(lambda: shutil.rmtree(place, ignore_errors=True))


def pytest_sessionstart(session):
    """Start the fork server that creates all test subprocesses, so that it imports torch during test collection."""
    if session.config.option.collectonly:
        return
    importlib.import_module("support.remote_objects")  # this import sets the modules that the server preloads
    capture = session.config.pluginmanager.getplugin("capturemanager")
    capture.resume_global_capture()  # gosgd's process pools also use the server; keep their output off the terminal
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join([str(HERE.parent), str(HERE)]), prepend=os.pathsep)
        forkserver.ensure_running()
    capture.suspend_global_capture()
    # Later calls of `ensure_running` would use waitpid on the server, which fails in a fork of this process.
    forkserver.ensure_running = forkserver._forkserver.ensure_running = lambda: None


def pytest_sessionfinish(session, exitstatus):
    """Discard the captured output of the fork server's process pools if all tests passed, or pytest would print it."""
    if exitstatus == pytest.ExitCode.OK:
        session.config.pluginmanager.getplugin("capturemanager").read_global_capture()


def pytest_collection_finish(session):
    """Import the modules that training jobs need before `--processes` forks this process."""
    if session.config.option.collectonly:
        return
    importlib.import_module("torch._dynamo")  # otherwise every fork would import it at its first optimizer step
    importlib.import_module("support.preloaded")
    if any("with_libraries" in item.fixturenames for item in session.items):
        _preloaded_libraries(session.config)


@functools.cache
def _preloaded_libraries(config):
    from support.preloaded_libraries import preloaded

    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    return stack.enter_context(preloaded())


@pytest.fixture(scope="session")
def with_libraries(request):
    """Return a function that runs a program in a fork of a process with transformers, Lightning etc. preloaded."""
    return _preloaded_libraries(request.config)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Disable garbage collection during test collection, because the imports create millions of long-lived objects.

    Also let pytest cache the test modules whose assertions it has rewritten, even with PYTHONDONTWRITEBYTECODE.
    """
    gc.disable()
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "dont_write_bytecode", False)
            return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name):
    """If a test has an `in_ci` marker, mark its slow cases as `nightly` unless they match one of its patterns."""
    cases = yield
    if isinstance(cases, list) and cases and (marker := cases[0].get_closest_marker("in_ci")):
        for pattern in marker.args:
            assert any(fnmatchcase(case.callspec.id, pattern) for case in cases), f"{name} has no case {pattern!r}"
        for case in cases:
            if case.get_closest_marker("slow") and not any(fnmatchcase(case.callspec.id, one) for one in marker.args):
                case.add_marker(pytest.mark.nightly)
    return cases


def pytest_itemcollected(item):
    """Mark the benchmark tests and the users of `with_libraries` (slow imports) as slow, so `make test` skips them."""
    if "with_libraries" in item.fixturenames or item.nodeid.startswith("tests/benchmarks/"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config, items):
    """Select the CPU or the GPU tests, and run the slowest files first, so that parallel processes finish together."""
    config.hook.pytest_deselected(items=[item for item in items if not _fits_devices(item)])
    items[:] = sorted(filter(_fits_devices, items), key=lambda item: _position(item.path.parent))


@functools.cache
def _position(folder):
    return next((index for index, name in enumerate(LONGEST_FIRST) if folder.is_relative_to(HERE / name)), -1)


def _fits_devices(item):
    marker = item.get_closest_marker("gpu")
    if marker is None or not ON_GPUS:
        return marker is None and not ON_GPUS
    kind = "stand-in" if "STANDIN_GPUS" in os.environ else "real"
    return marker.kwargs.get("only", kind) == kind


def pytest_runtest_setup(item):
    if marker := item.get_closest_marker("gpu"):
        needed, found = marker.kwargs.get("devices", 1), importlib.import_module("torch").cuda.device_count()
        if found < needed:
            pytest.skip(f"too few GPUs here: got {found}, expected {needed}")


@pytest.fixture
def few_plots(monkeypatch):
    """Limit the reports in this process to two charts. Drawing all charts is slow, and other tests cover them."""
    from gosgd.launch.experiments.report import charts, group_charts

    panels = group_charts.single_panels
    monkeypatch.setattr(charts, "_CHARTS", {name: charts._CHARTS[name] for name in ("mass", "pace")})
    monkeypatch.setattr(charts, "group_charts", SimpleNamespace(single_panels=lambda groups: islice(panels(groups), 1)))


@pytest.fixture
def stand_in_log(tmp_path, monkeypatch):
    """Return the CUDA emulator's log, to which this process and its subprocesses write."""
    from support.gpus import Log

    log = Log(tmp_path / "stand-in.log")
    monkeypatch.setenv("STANDIN_LOG", str(log.path))
    return log


@pytest.fixture(scope="session", autouse=True)
def shared_memory_of_these_tests():
    """Give the test jobs their own shared-memory directory, separate from other jobs on this machine."""
    if not Path("/dev/shm").is_dir():
        yield
        return
    place = tempfile.mkdtemp(prefix="tests-", dir="/dev/shm")
    before = os.environ.get("GOSGD_SHM_DIR")
    os.environ["GOSGD_SHM_DIR"] = place
    yield
    if before is None:
        del os.environ["GOSGD_SHM_DIR"]
    else:
        os.environ["GOSGD_SHM_DIR"] = before
    shutil.rmtree(place, ignore_errors=True)


@pytest.fixture(autouse=True)
def environment_of_one_test():
    """Restore the environment variables and the signal handlers after each test.

    Later subprocesses would inherit changed variables, such as gloo's network interface. A worker that trains in this
    process installs signal handlers, which would prevent Ctrl-C from ending the tests.
    """
    before, handlers = dict(os.environ), {number: signal.getsignal(number) for number in signal.valid_signals()}
    yield
    os.environ.clear()
    os.environ.update(before)
    for number, handler in handlers.items():
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)


@pytest.fixture(autouse=True)
def import_path_of_one_test(tmp_path_factory):
    """Remove the working directories that `gosgd` adds to `sys.path`, or their files could shadow modules later."""
    before, temporary = set(sys.path), tmp_path_factory.getbasetemp()
    yield
    sys.path[:] = [path for path in sys.path if path in before or not Path(path).is_relative_to(temporary)]


def _segments() -> set[str]:
    place = Path(os.environ.get("GOSGD_SHM_DIR", "/dev/shm"))
    return {path.name for path in [*place.glob("gosgd-*"), *place.glob(".gosgd-*")]} if place.is_dir() else set()


@pytest.fixture(autouse=True)
def nothing_left_in_shared_memory(shared_memory_of_these_tests):
    """Fail a test that leaves a job directory in shared memory."""
    before = _segments()
    yield
    left = _segments() - before
    assert not left, f"left in shared memory: {sorted(left)}"
