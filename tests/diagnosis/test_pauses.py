"""What the supervisor tells of a job that makes no steps."""

from gosgd.launch.diagnosis.patience import Patience
from gosgd.launch.diagnosis.pauses import News, Pauses
from gosgd.launch.diagnosis.rank_state import Activity, RankState
from gosgd.launch.diagnosis.stacks import Place


def test_long_work_is_told_once_for_its_place_also_if_a_wait_for_it_is_recognized_late():
    pauses = Pauses(Patience(0.0))

    def pause(step, line, of_rank_1):
        places = Place(f"train.py:{line}", "evaluate()"), Place(f"train.py:{line + 1}", "dist.barrier()")
        states = [
            RankState(rank=rank, progress=(step,), activity=activity, place=places[rank])
            for rank, activity in enumerate([Activity.WORKS, of_rank_1])
        ]
        return [pauses.look(states, step, ()) for _ in range(3)]

    assert pause(10, 7, Activity.WAITS) == [None, News.LONG_WORK, None]
    assert pause(20, 7, Activity.WORKS) == [None, None, None]
    assert pause(30, 9, Activity.WAITS) == [None, News.LONG_WORK, None]
