"""Runs a YAML job with a single worker in this process."""

import gosgd
from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner


def train(recipe, *overrides):
    """Train for three steps with the run directory `run`, and return the opened run."""
    small = ["train.steps=3", "optimizer={name: sgd, lr: 0.1}", "run={workers: 1, tensorboard: false}"]
    loaded, directory = load(recipe, [*small, *overrides], RunConfig), RunDirectory("run")
    directory.prepare(loaded, workers=1)
    try:
        Runner(loaded.config, directory, Job.from_environment(), resume=False).work()
    finally:
        directory.release()
    return gosgd.open_run("run")
