"""The variables of srun. tests/system/test_real_slurm.py starts real tasks."""

import os

import pytest

import gosgd
from gosgd.launch.cli.main import main
from gosgd.utils.launcher_variables import join_launcher

TASK = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "4",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NODELIST": "gpu[07-08]",
    "SLURM_PROCID": "3",
    "SLURM_LOCALID": "1",
}


def adopted(variables):
    """Return the variables that gosgd adds for a task, and remove them again."""
    os.environ.update(TASK | variables)
    before = set(os.environ)
    join_launcher()
    return {name: os.environ.pop(name) for name in set(os.environ) - before}


@pytest.mark.parametrize(
    ("nodes", "first"),
    [("gpu[07-08]", "gpu07"), ("a,b[1-2]", "a"), ("r[2-3]-n[009,011]-ib,c", "r2-n009-ib"), ("n[3,5]", "n3")],
)
def test_a_task_meets_the_others_on_the_first_node(job, nodes, first):
    variables = adopted({"SLURM_STEP_NODELIST": nodes})
    del variables["MASTER_PORT"]
    assert variables == {"RANK": "3", "LOCAL_RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": first}


def test_the_tasks_of_one_node_meet_on_loopback(job):
    assert adopted({"SLURM_STEP_NUM_NODES": "1"})["MASTER_ADDR"] == "127.0.0.1"


def test_neighbouring_jobs_and_steps_use_different_ports(job):
    steps = [{"SLURM_JOB_ID": number, "SLURM_STEP_ID": step} for number in "789" for step in "012"]
    assert len({adopted(step)["MASTER_PORT"] for step in steps}) == len(steps)


def test_the_exports_of_a_batch_script_are_completed(job):
    exported = {"WORLD_SIZE": "4", "MASTER_ADDR": "10.0.0.1", "MASTER_PORT": "29500"}
    assert adopted(exported) == {"RANK": "3", "LOCAL_RANK": "1"}
    assert exported.items() < os.environ.items()


@pytest.mark.parametrize(
    "variables",
    [
        {"TORCHELASTIC_RUN_ID": "a"},
        {"GOSGD_JOB": "a"},
        {"WORLD_SIZE": "1"},
        {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"},
        {"RANK": "6", "WORLD_SIZE": "8"},
        {"RANK": "0", "WORLD_SIZE": "8", "SLURM_PROCID": "0"},
    ],
    ids=str,
)
def test_another_numbering_of_the_workers_is_kept(job, variables):
    assert adopted(variables) == {}


def test_an_empty_variable_counts_as_unset(job):
    adopted({"WORLD_SIZE": ""})
    assert os.environ.pop("WORLD_SIZE") == "4"


@pytest.mark.parametrize(
    ("variables", "complaint"),
    [
        ({"WORLD_SIZE": "2", "SLURM_NTASKS": "2", "SLURM_PROCID": "0"}, "got WORLD_SIZE=2 and no RANK"),
        ({"RANK": "1"}, "got RANK=1 and no WORLD_SIZE"),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, "got OMPI_COMM_WORLD_SIZE=2 with no RANK and no WORLD_SIZE"),
        (TASK | {"WORLD_SIZE": "8"}, "got no RANK and WORLD_SIZE=8 in task 3 of srun's 4"),
        (TASK | {"WORLD_SIZE": "8", "RANK": "3"}, "got RANK=3 and WORLD_SIZE=8 in task 3"),
        (TASK | {"WORLD_SIZE": "4", "RANK": "0"}, "expected RANK=3 and WORLD_SIZE=4"),
        (TASK | {"WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}, "got no RANK and WORLD_SIZE=1 in task 3"),
    ],
)
def test_contradictory_variables_never_mean_training_alone(job, capsys, variables, complaint):
    os.environ.update(variables)
    assert main(["train", "own.yaml"]) == 2
    assert complaint in capsys.readouterr().err
    for start in gosgd.Job.from_environment, lambda: gosgd.train("own.yaml"):
        with pytest.raises(ValueError, match=complaint):
            start()
    assert not (job / "runs").exists()


def test_a_command_is_no_worker_without_its_local_rank(job, capsys):
    os.environ.update(RANK="0", WORLD_SIZE="2")
    assert main(["train", "own.yaml"]) == 2
    assert "got RANK=0 and WORLD_SIZE=2 and no LOCAL_RANK" in capsys.readouterr().err


def test_a_task_that_cannot_find_the_first_node_does_not_train_alone(job, capsys):
    os.environ.update(TASK | {"SLURM_STEP_NODELIST": ""})
    assert main(["train", "own.yaml"]) == 2
    assert "got 4 tasks of srun without SLURM_STEP_NODELIST" in capsys.readouterr().err
    assert not (job / "runs").exists()


def test_launchers_are_rejected_in_several_tasks(job, capsys):
    os.environ.update(TASK)
    assert main(["run", "parts.py"]) == 2
    assert "got 4 tasks of srun, expected one, because `gosgd run` starts" in capsys.readouterr().err
    with pytest.raises(ValueError, match="got 4 tasks of srun, expected one"):
        gosgd.train("own.yaml")
    assert not (job / "runs").exists()
