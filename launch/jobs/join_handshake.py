"""Job metadata that the first host publishes, so that other hosts can check their compatibility."""

from collections.abc import Collection, Mapping
from typing import Any

import yaml
from pydantic import BaseModel

from gosgd.configs.loader import dump, flatten
from gosgd.configs.schema_base import Config
from gosgd.launch.jobs.local_files import LocalFiles
from gosgd.trainers.run_files.run_directory import RunDirectory, package_versions
from gosgd.utils.errors import UserError

_COMPARED_PACKAGES = ("gosgd", "torch")


class JobDescription(BaseModel):
    """Immutable description of a running job, published for joining hosts."""

    id: str  # random ID of this launch; a resumed run gets a new one
    run: str  # random run ID, which is preserved on resume
    versions: dict[str, str]  # package versions that must match on all hosts
    command: str  # the subcommand: `train` or `run`
    description: str  # the serialized configuration
    capacity: int  # maximum world size, including workers that join later
    workers: int  # initial world size
    steps: int  # planned steps per worker
    samples: int  # samples per worker and step
    parameters: int  # number of elements in the flat weight vector
    files: LocalFiles = LocalFiles()  # digests of the first host's code and data
    encoding: str | None = None  # JSON of the input preprocessing and class names, which all hosts must share

    def owns_directory(self, directory: RunDirectory) -> bool:
        """Return whether `directory` holds earlier output of this training run, judging by the run ID saved in it."""
        return previous_membership(directory).get("run") == self.run


def previous_membership(directory: RunDirectory) -> dict[str, str]:
    """Return the rendezvous address, run ID and host ID that the last elastic job saved in `directory`, if any."""
    return dict(directory.read_environment().get("hosts", {}))


class TorchrunJobInfo(BaseModel):
    """The job metadata that rank 0 sends to the other hosts under torchrun."""

    config: str  # the resolved configuration as YAML
    versions: dict[str, str]
    directory: str  # absolute path of the run directory on rank 0's host
    identity: str  # unique ID of the run, which is preserved on resume
    resume: bool
    files: LocalFiles = LocalFiles()  # digests of the code and data on rank 0's host
    encoding: str | None = None  # JSON of the input preprocessing and class names, which all hosts must share

    def check_settings(self, own: Config, origin: str, may_differ: Collection[str] = ()) -> None:
        """Check that this host's configuration, loaded from `origin`, matches rank 0's.

        Raises:
            UserError: a key differs that is neither `run.dir` nor in `may_differ`.
        """
        local: dict[str, Any] = flatten(yaml.safe_load(dump(own)))
        rank0: dict[str, Any] = flatten(yaml.safe_load(self.config))
        for key in local | rank0:
            if local.get(key) != rank0.get(key) and key not in ("run.dir", *may_differ):
                raise UserError(
                    f"{origin}: {key}: got {local.get(key)!r} on this host and {rank0.get(key)!r} on worker 0's host,"
                    " expected the same configuration on every host"
                )


def local_versions() -> dict[str, str]:
    """Return the local package versions that must match across hosts, without build suffixes such as +cpu."""
    return {name: package_versions()[name].partition("+")[0] for name in _COMPARED_PACKAGES}


def check_versions(versions: Mapping[str, str], where: str) -> None:
    """Raise a `UserError` if another host's package versions differ. `where` describes that host in the message."""
    for name, version in local_versions().items():
        if versions.get(name) != version:
            raise UserError(
                f"got {name} {version} on this host and {versions.get(name)} {where}; install the same version on every"
                " host"
            )
