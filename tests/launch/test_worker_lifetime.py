"""Freeing DDP right after its last collective can deadlock in gloo, so the worker object is kept alive afterwards."""

import gc
import signal
import weakref

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.launch.workers.yaml_worker import create_worker
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.stop_signals import handle_stop_signals


def test_a_finished_worker_is_not_freed(tmp_path):
    loaded = load("digits", ["train={steps: 1}", "model={name: mlp}", "run={tensorboard: false}"], RunConfig)
    directory = RunDirectory(tmp_path / "run")
    directory.prepare(loaded, 1)
    worker = create_worker(loaded.config, directory, Job.from_environment(), resume=False)
    worker.work()
    directory.release()
    trainer = weakref.ref(worker.loop)
    del worker
    handle_stop_signals(signal.default_int_handler)
    gc.collect()
    assert trainer() is not None
