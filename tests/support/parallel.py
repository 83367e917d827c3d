"""A plugin for `pytest --processes N`, which collects the tests once and runs them in N forks.

Collection imports torch, transformers and all test modules. With pytest-xdist, each process would spend half a minute
on that. Each fork takes whole files, so that a job shared by the tests of one file runs only once.
"""

import itertools
import multiprocessing
import os
import warnings
from multiprocessing.connection import wait

import pytest

_FORK = multiprocessing.get_context("fork")
_TEARDOWN_S = 60.0


def pytest_addoption(parser):
    parser.addoption("--processes", type=int, default=1, help="number of test files that run at the same time")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    options = session.config.option
    if options.processes <= 1 or options.collectonly or session.testsfailed:
        return None  # fall back to pytest's own loop, which also reports collection errors
    files = {}
    for item in session.items:
        files.setdefault(item.path, []).append(item)
    taken, processes = _FORK.Value("i"), {}
    try:
        for _ in range(min(options.processes, len(files))):
            reader, writer = _FORK.Pipe(duplex=False)
            folder = session.config._tmp_path_factory.mktemp("process")
            process = _FORK.Process(target=_work, args=(session, _take(list(files.values()), taken), folder, writer))
            with writer, warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # os.fork warns about idle native threads
                process.start()
            processes[reader] = process
        finished = _relay_reports(session.config, processes)
    finally:
        taken.value = len(files)
        for reader, process in processes.items():
            process.join(_TEARDOWN_S)
            process.kill()
            reader.close()
    if lost := [item.nodeid for item in session.items if item.nodeid not in finished]:
        codes = [process.exitcode for process in processes.values()]
        session.shouldfail = f"{len(lost)} tests have not finished, first {lost[0]}; exit codes: {codes}"
        raise session.Failed(session.shouldfail)
    return True


def _relay_reports(config, processes):
    """Forward the forks' test reports to pytest until all forks have exited. Return the ids of the finished tests."""
    running, finished = dict(processes), set()
    while running:
        wait(list(running), timeout=1)
        for reader, process in list(running.items()):
            is_alive = process.is_alive()  # do not rely on EOF: a crashed fork's children may keep the pipe open
            try:
                while reader.poll():
                    report = config.hook.pytest_report_from_serializable(config=config, data=reader.recv())
                    config.hook.pytest_runtest_logreport(report=report)
                    if report.when == "teardown":
                        finished.add(report.nodeid)
            except EOFError:
                is_alive = False
            if not is_alive:
                del running[reader]
    return finished


def _take(files, taken):
    """Yield the tests of the files that no other fork has taken."""
    while True:
        with taken.get_lock():
            index = taken.value
            taken.value += 1
        if index >= len(files):
            return
        yield from files[index]


class _Sender:
    def __init__(self, config, connection):
        self._config, self._connection = config, connection

    def pytest_runtest_logreport(self, report):
        self._connection.send(self._config.hook.pytest_report_to_serializable(config=self._config, report=report))


def _work(session, items, folder, connection):
    """Run tests in a fork, with its own temporary folder and captured output."""
    config = session.config
    multiprocessing.set_start_method(None, force=True)  # reset the start method, as in a new interpreter
    os.environ["GOSGD_TEST_SHARED_DIR"] = str(folder.parent)
    config._tmp_path_factory._basetemp = folder
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # only the parent shows progress
    capture.start_global_capturing()
    capture.suspend_global_capture()
    config.pluginmanager.register(_Sender(config, connection))
    try:
        for item, following in itertools.pairwise(itertools.chain(items, [None])):
            config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            if session.shouldfail:  # set by --maxfail
                break
    except KeyboardInterrupt:
        pass  # the parent process reports the interrupt
    finally:
        session._setupstate.teardown_exact(None)  # tear down any fixtures left over after Ctrl-C
        connection.close()
