"""The job that `gosgd launch --calibrate` writes: `gosgd calibrate` on the nodes that training would get."""

from dataclasses import dataclass, fields
from pathlib import Path

from gosgd.launch.calibration.method import Calibration
from gosgd.launch.cluster.yaml_job import YamlJob


@dataclass(frozen=True, kw_only=True)
class CalibrationJob(YamlJob):
    """It has its own name and directory, so that it replaces no file or Kubernetes object of the training job."""

    cluster_file: str

    @classmethod
    def of(cls, job: YamlJob, cluster_file: str) -> CalibrationJob:
        values = {field.name: getattr(job, field.name) for field in fields(job)}
        values |= {"method_traits": Calibration.traits, "limits": job.limits._replace(restarts=0)}
        return cls(**values, cluster_file=cluster_file)

    @property
    def name(self) -> str:
        return f"calibrate-{self.run.name}"  # Kubernetes cuts off the end of a long name

    @property
    def folder(self) -> str:
        return str(Path(self.cluster_file).with_name(self.name))

    def setting(self, name: str) -> str:
        return "--calibrate" if name == "dir" else super().setting(name)

    def local_run_dir(self) -> Path:
        return Path(self.folder)

    def _describe_method(self) -> str:
        return "gosgd calibrate"

    def command(self, file: str, directory: str) -> list[str]:
        return ["calibrate", file, f"--out={self.cluster_file}"]
