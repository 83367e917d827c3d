"""A job continues if another program fills the shared memory, because gosgd frees the space of its journals."""

import pytest
from own_loop import check_same_files, train
from support.small_disk import disk


@pytest.mark.slow
def test_a_job_has_the_result_of_torchrun_although_the_shared_memory_fills_up(run, with_torchrun):
    with disk(16 * 1024) as folder:
        train(run, "fill=30", ["--steps", "equal", "--restarts", "0"], GOSGD_SHM_DIR=str(folder))
    check_same_files(run, with_torchrun(""))
    assert "the recovery log of rank 0 has failed" in run.output
