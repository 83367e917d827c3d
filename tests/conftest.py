"""Settings of all tests: import paths, threads, shared memory of their own, and a check that it is empty afterwards.

Property tests use the same examples in every run and have no time limit of their own.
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
# Set before torch is imported, and inherited by all processes: threads beyond the number of cores wait for each other.
os.environ |= {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
# Also inherited: a waking thread, such as gloo's, does not preempt the thread that has woken it.
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
ON_GPUS = "GOSGD_TEST_GPU" in os.environ
"""Whether only the tests with the marker `gpu` run, or only the others, which expect workers on the CPU."""
if not ON_GPUS:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
else:  # torchrun and the libraries would start the driver, after which their forks could not use it
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

# A background job of a shell ignores Ctrl-C, and so would all processes of these tests.
for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, handler)

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE.parent), str(HERE)]
pytest_plugins = ["support.parallel"]
MODULES = ("benchmarks", "configs", "docs", "gosgd", "gossip", "launch", "regularizers", "tests", "trainers")
LONGEST_FIRST = (
    "benchmarks",
    "gossip/compression",
    "extras",
    "system",
    "launch",
    "releases",
    "gossip/simulation",
    "trainers",
    "gossip/methods",
    "regularizers",
    "gossip",
    "configs",
)
"""The folders of the tests, by the duration of their longest files. The first match counts; other files come before."""


def pytest_configure(config):
    """Make a folder for temporary files that processes leave, as torchrun does, and compile all modules once.

    With PYTHONDONTWRITEBYTECODE, as in many containers, every process would compile them for itself.
    """
    for folder in MODULES:
        compileall.compile_dir(HERE.parent / folder, quiet=1, workers=2)
    place = tempfile.mkdtemp(prefix="tests-", dir=tempfile.gettempdir())
    os.environ["TMPDIR"] = place
    os.environ["GOSGD_CACHE_DIR"] = place
    config.add_cleanup(lambda: shutil.rmtree(place, ignore_errors=True))


def pytest_sessionstart(session):
    """Start the fork server of all test processes. It imports torch while the tests are collected."""
    if session.config.option.collectonly:
        return
    importlib.import_module("support.remote_objects")  # lists what the server imports
    capture = session.config.pluginmanager.getplugin("capturemanager")
    capture.resume_global_capture()  # gosgd's own pools use the server too, and would inherit the terminal
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join([str(HERE.parent), str(HERE)]), prepend=os.pathsep)
        forkserver.ensure_running()
    capture.suspend_global_capture()
    # Later calls would use waitpid, which fails in a fork of this process.
    forkserver.ensure_running = forkserver._forkserver.ensure_running = lambda: None


def pytest_sessionfinish(session, exitstatus):
    """pytest prints what the fork server's pools have written, which is of interest only after a failure."""
    if exitstatus == pytest.ExitCode.OK:
        session.config.pluginmanager.getplugin("capturemanager").read_global_capture()


def pytest_collection_finish(session):
    """Import what the jobs of the tests need, before `--processes` forks this process."""
    if session.config.option.collectonly:
        return
    importlib.import_module("torch._dynamo")  # the first step of an optimizer does, and until then each fork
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
    """Runs programs in forks of a process that has imported transformers, Lightning and other large libraries."""
    return _preloaded_libraries(request.config)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collect no garbage meanwhile: the imports make millions of objects that stay, and little else.

    pytest also keeps the test modules whose assertions it has rewritten, even with PYTHONDONTWRITEBYTECODE.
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
    """Mark the slow cases of a test as `nightly` unless its marker `in_ci` names them."""
    cases = yield
    if isinstance(cases, list) and cases and (marker := cases[0].get_closest_marker("in_ci")):
        for pattern in marker.args:
            assert any(fnmatchcase(case.callspec.id, pattern) for case in cases), f"{name} has no case {pattern!r}"
        for case in cases:
            if case.get_closest_marker("slow") and not any(fnmatchcase(case.callspec.id, one) for one in marker.args):
                case.add_marker(pytest.mark.nightly)
    return cases


def pytest_itemcollected(item):
    """Keep out of `make test` the users of `with_libraries`, whose imports are slow, and the benchmark tools."""
    if "with_libraries" in item.fixturenames or item.nodeid.startswith("tests/benchmarks/"):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(config, items):
    """Keep the tests for this kind of device, and begin with the longest files, so that all processes end together."""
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
    """Reports of this process draw two charts. All take many seconds, and have their own tests."""
    from gosgd.launch.report import charts, group_charts

    panels = group_charts.single_panels
    monkeypatch.setattr(charts, "_CHARTS", {name: charts._CHARTS[name] for name in ("mass", "pace")})
    monkeypatch.setattr(charts, "group_charts", SimpleNamespace(single_panels=lambda groups: islice(panels(groups), 1)))


@pytest.fixture
def stand_in_log(tmp_path, monkeypatch):
    """The log of the stand-in for CUDA, for this process and those that it starts."""
    from support.gpus import Log

    log = Log(tmp_path / "stand-in.log")
    monkeypatch.setenv("STANDIN_LOG", str(log.path))
    return log


@pytest.fixture(scope="session", autouse=True)
def shared_memory_of_these_tests():
    """A directory for the jobs of the tests, separate from other jobs on this machine."""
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
    """Undo changes of the environment, such as gloo's network interface, which later processes would inherit.

    A worker that has trained in this process would also keep its signals, and Ctrl-C would not end the tests.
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
    """`gosgd` adds its working directory to the path, where the files of one test would hide modules from the next."""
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
