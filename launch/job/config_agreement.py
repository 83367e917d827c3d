"""Compares the configurations of all hosts before a job under torchrun starts.

Rank 0 publishes its configuration. The lowest rank of every other host compares it with its own command line and
answers. Training starts when all hosts have agreed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import yaml

from gosgd import gossip
from gosgd.configs import ConfigError
from gosgd.configs.errors import UserError
from gosgd.configs.loader import dump, flatten
from gosgd.gossip.transports.remote.nixl import check_installed
from gosgd.gossip.transports.rendezvous import PATIENCE_S, Hosts
from gosgd.launch.job.plan import Plan
from gosgd.launch.load_config import read
from gosgd.launch.stored_settings import assignment
from gosgd.trainers.config import Run
from gosgd.trainers.run_directory import RunDirectory, packages

_COMPARED_PACKAGES = ("gosgd", "torch")


def propose_plan(hosts: Hosts, plan: Plan | None) -> list[str]:
    """Publish the plan of rank 0, or None if it is invalid, and collect the answers of the other hosts.

    Returns:
        The objections of the other hosts.

    Raises:
        UserError: a package is missing on this host.
    """
    if plan is None:
        hosts.put("plan", None)
        return []
    _check_transport(plan.run)
    versions = {name: packages()[name] for name in _COMPARED_PACKAGES}
    directory = str(plan.directory.path.absolute())
    hosts.put("plan", {"config": dump(plan.run), "versions": versions, "directory": directory, "resume": plan.resume})
    objections = []
    for leader in hosts.leaders()[1:]:
        try:
            objection = hosts.get(f"answer/{leader}", PATIENCE_S)
        except TimeoutError:
            objection = f"worker {leader}'s host has not answered within {PATIENCE_S:.0f} s"
        if objection:
            objections.append(objection)
    hosts.put("verdict", not objections)
    return objections


def check_proposal(hosts: Hosts, rank: int, config: str, overrides: Sequence[str], workers: int) -> dict[str, Any]:
    """Compare the plan of rank 0 with the command line of this host, and answer.

    Returns:
        The verdict for this host's workers: `directory` and `resume`, or `refused` with the `objection` of this host.
    """
    plan = hosts.get("plan", PATIENCE_S)
    if plan is None:
        return {"refused": True}
    objection, directory = "", RunDirectory(plan["directory"])
    try:
        _prepare(directory, plan, config, overrides, workers)
    except (UserError, OSError) as error:
        objection = str(error)
    hosts.put(f"answer/{rank}", objection)
    if objection or not hosts.get("verdict", PATIENCE_S):
        directory.discard()
        return {"refused": True, "objection": objection}
    return {"directory": plan["directory"], "resume": plan["resume"]}


def _prepare(
    directory: RunDirectory, plan: dict[str, Any], config: str, overrides: Sequence[str], workers: int
) -> None:
    """Compare configuration and package versions, and create the run directory if the hosts do not share it."""
    if plan["resume"]:  # as on worker 0's host, the keys that are not set have their stored values
        loaded = read(config, [*overrides, assignment("run.dir", plan["directory"])], workers, "auto")
    else:
        loaded = read(config, overrides, workers)
    _check_transport(loaded.config)
    for name, version in plan["versions"].items():
        here = packages()[name]
        if here.partition("+")[0] != version.partition("+")[0]:  # the build, as in +cpu, may differ
            raise ConfigError(f"got {name} {here} on this host and {version} on worker 0's, expected one version")
    mine, theirs = (flatten(yaml.safe_load(text)) for text in (dump(loaded.config), plan["config"]))
    for key in [*mine, *(theirs.keys() - mine.keys())]:
        if mine.get(key) != theirs.get(key) and key != "run.dir":
            raise ConfigError(
                f"{loaded.path}: {key}: got {mine.get(key)!r} on this host and {theirs.get(key)!r} on worker 0's,"
                " expected the same configuration on every host"
            )
    if not directory.resolved.is_file() or directory.resolved.read_text() != plan["config"]:
        directory.check(plan["resume"])
        directory.prepare(loaded, workers)
    else:
        directory.check_owner()


def _check_transport(run: Run) -> None:
    if issubclass(gossip.METHODS.get(run.exchange.method), gossip.GoSGD):
        check_installed()
