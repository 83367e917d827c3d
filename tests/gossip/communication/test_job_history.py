"""A job's step history counts every step once, in any merge order, and stays bounded in size."""

import json

from hypothesis import given, settings
from hypothesis import strategies as st

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus


def with_steps(steps):
    words = [0] * control_block.HEADER_SIZE
    words[control_block.PROCESS_STEPS] = steps
    return WorkerStatus(words)


hosts = st.integers(0, 2)
events = st.lists(
    st.one_of(
        st.tuples(st.just("step"), st.integers(0, 1), hosts),
        st.tuples(st.just("restart"), st.integers(0, 1), hosts),
        st.tuples(st.just("merge"), hosts, hosts),
    ),
    max_size=60,
)


@settings(max_examples=60, deadline=None)
@given(events)
def test_step_count_is_monotonic_and_never_double_counts(events):
    histories = [JobHistory() for _ in range(3)]
    told_of_all = JobHistory()
    generations, steps, made = [0, 0], [0, 0], 0
    for kind, one, host in events:
        before = histories[host].steps
        if kind == "merge":
            histories[host].merge(json.loads(json.dumps(histories[one].to_record())))
        else:
            if kind == "restart":
                generations[one] += 3
                steps[one] = 0
            steps[one] += 1
            made += 1
            histories[host].record(WorkerId(one, generations[one]), with_steps(steps[one]))
        told_of_all.merge(histories[host].to_record())
        assert before <= histories[host].steps <= made
        assert told_of_all.steps == made


def test_history_stays_small_after_1000_restarts():
    history = JobHistory()
    for generation in range(1000):
        history.record(WorkerId(0, generation), with_steps(7))
    assert history.steps == 7000
    assert len(json.dumps(history.to_record())) < 150
    assert history.has_ended(WorkerId(0, 998))
    assert not history.has_ended(WorkerId(0, 999))


def test_save_merges_histories_and_is_noop_after_directory_removal():
    directory = ShmDirectory.create(2, 2)
    try:
        for rank in range(2):
            history = JobHistory()
            history.record(WorkerId(rank, 0), with_steps(5))
            history.save(directory)
        assert JobHistory.read(directory).steps == 10
    finally:
        directory.remove()
    history.save(directory)
    assert not directory.path.exists()
