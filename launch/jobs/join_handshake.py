"""What the first host of a job tells the others, so that they can check whether they fit."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import yaml
from pydantic import BaseModel

from gosgd.configs.loader import dump, flatten
from gosgd.configs.schema_base import Config
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.trainers.run_files.run_directory import RunDirectory, packages
from gosgd.utils.errors import UserError

_COMPARED_PACKAGES = ("gosgd", "torch")


class JobDescription(BaseModel):
    """A job that hosts can join. It does not change while the job runs.

    Attributes:
        id: random name of the job.
        run: random name of the run, which stays the same when it is resumed.
        versions: of the packages that must be equal on all hosts.
        command: `train` or `run`.
        description: what this command needs to plan the job on another host.
        capacity: number of ranks.
        workers, steps, samples, parameters: see `JobSpec`.
        files: the code and the data of the first host.
        encoding: see `JobPlan`.
    """

    id: str
    run: str
    versions: dict[str, str]
    command: str
    description: str
    capacity: int
    workers: int
    steps: int
    samples: int
    parameters: int
    files: LocalFiles = LocalFiles()
    encoding: str | None = None

    def has_used(self, directory: RunDirectory) -> bool:
        """Return whether a run directory is that of a host of this job, or of an earlier job of the same run."""
        return earlier_part(directory).get("run") == self.run


def earlier_part(directory: RunDirectory) -> dict[str, str]:
    """Return the address, run and host with which a run directory has last been in a job that hosts join."""
    return dict(directory.read_environment().get("hosts", {}))


class Proposal(BaseModel):
    """The job that rank 0 has prepared under torchrun.

    Attributes:
        config: YAML with all defaults.
        directory: absolute path of the run directory on the host of rank 0.
        identity: that of this directory; see `RunDirectory.identity`.
        resume: whether the workers continue from checkpoints.
        files: the code and the data of that host.
        encoding: see `JobPlan`.
    """

    config: str
    versions: dict[str, str]
    directory: str
    identity: str
    resume: bool
    files: LocalFiles = LocalFiles()
    encoding: str | None = None

    def check_settings(self, own: Config, origin: str, may_differ: Collection[str] = ()) -> None:
        """Compare the configuration of this host, which is from `origin`, with that of rank 0.

        Raises:
            UserError: a key differs that is neither `run.dir` nor in `may_differ`.
        """
        here: dict[str, Any] = flatten(yaml.safe_load(dump(own)))
        there: dict[str, Any] = flatten(yaml.safe_load(self.config))
        for key in here | there:
            if here.get(key) != there.get(key) and key not in ("run.dir", *may_differ):
                raise UserError(
                    f"{origin}: {key}: got {here.get(key)!r} on this host and {there.get(key)!r} on worker 0's host,"
                    " expected the same configuration on every host"
                )


def own_versions() -> dict[str, str]:
    """Return the versions that all hosts must share. The build, as in +cpu, may differ."""
    return {name: packages()[name].partition("+")[0] for name in _COMPARED_PACKAGES}


def check_versions(versions: Mapping[str, str], where: str) -> None:
    """Compare the packages of this host with the `own_versions` of another one, which `where` names in a message.

    Raises:
        UserError: they differ.
    """
    for name, here in own_versions().items():
        if versions.get(name) != here:
            raise UserError(
                f"got {name} {here} on this host and {versions.get(name)} {where}; install the same version on every"
                " host"
            )
