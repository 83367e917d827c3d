"""`gosgd launch --calibrate` writes a job that measures the cluster, beside the one that trains."""

import json
from pathlib import Path

import pytest
import yaml

from gosgd.launch.cli.main import main

LAYOUT = ["--nodes", "2", "--gpus-per-node", "4"]
KUBERNETES = ["--image", "image", "--storage-claim", "claim", "--shared-memory", "8Gi"]


def test_the_slurm_script_is_never_requeued_and_can_be_written_again(job):
    settings = yaml.safe_load(Path("small.yaml").read_text()) | {"name": "open"}
    del settings["exchange"]
    Path("job.yaml").write_text(json.dumps(settings))
    for override in ("simulate={step_time: 1}", "data.batch_size=4"):
        assert main(["launch", "slurm", "job.yaml", override, "--calibrate", "cluster.yaml", *LAYOUT]) == 0
    script = Path("calibrate-open/slurm.sh").read_text()
    assert f"-m gosgd calibrate {job}/calibrate-open/launch.yaml --out=cluster.yaml\n" in script
    assert "--max-restarts=0" in script and "requeue" not in script
    assert not Path("runs").exists()


def test_the_manifest_shares_no_name_with_that_of_the_training(job):
    def names(path):
        return {resource["metadata"]["name"] for resource in yaml.safe_load_all(Path(path).read_text())}

    for options in ([], ["--calibrate", "cluster.yaml"]):
        assert main(["launch", "kubernetes", "small.yaml", *options, *LAYOUT, *KUBERNETES]) == 0
    assert not names("runs/small/kubernetes.yaml") & names("calibrate-small/kubernetes.yaml")
    assert "calibrate /etc/gosgd/launch.yaml --out=cluster.yaml" in Path("calibrate-small/kubernetes.yaml").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["slurm", "parts.py", "--calibrate", "cluster.yaml"], "got --calibrate with a script"),
        (["slurm", "small.yaml", "--calibrate", "cluster.yaml", "--elastic"], "got --calibrate with --elastic"),
        (["slurm", "small.yaml", "--calibrate", "own.yaml"], "--calibrate: got own.yaml, which is not a cluster file"),
        (["kubernetes", "small.yaml", "--calibrate", "/tmp/lost.yaml", *KUBERNETES], "is deleted with its pod"),
    ],
)
def test_invalid_options_are_rejected(job, arguments, message, capsys):
    assert main(["launch", *arguments, *LAYOUT]) == 2
    assert message in capsys.readouterr().err
