"""Weights loaded on all workers are kept, and other changes outside the optimizer either work or stop the job."""

import copy
import pickle

import numpy as np
import pytest
import torch
from probed_methods import VARIANTS
from scripted_worker import ScriptedWorker, values
from support.remote_objects import RemoteError
from support.workers import Team

from gosgd.gossip.runtime.load_count import GRACE_STEPS

DILOCO = {"method": "diloco", "tau": 4, "blocks": 3, "overlap_steps": 3}
EXCHANGES = {name: variant.exchange for name, variant in VARIANTS.items()} | {
    **{f"diloco_with_{name}": DILOCO | {"compress": name} for name in ("sign", "topk")},
    "diloco_alpha": DILOCO | {"alpha": 0.5},
    "overlapped_push_sum": VARIANTS["push_sum"].exchange | {"overlap_steps": 1},
    "overlapped_modulo": {"method": "matrix", "schedule": "complete", "compress": "modulo", "overlap_steps": 1},
    "choco_from_weights": VARIANTS["choco_sign"].exchange | {"rule": {"name": "gosgd:ChocoSign", "start": "weights"}},
    "easgd_before_gradient": {"method": "easgd", "tau": 1, "order": "before_gradient"},
    "central_variable": {"method": "matrix", "schedule": "test_loaded_weights:elastic"},
}
del EXCHANGES["fully_sync"], EXCHANGES["balanced_sync"]  # they exchange only gradients
ROUNDING = {"compress_float16": 2**-9, "compress_bfloat16": 2**-6, "compress_int8": 4 / 126}
"""The step of the formats that round the weights themselves, for weights below 4."""
REJECT_LOADS = ("p2p", "async_diloco")
IN_CI = ("streaming_diloco", "streamed_persyn", "scaffold", "easgd", "downpour", "gosgd", "async_diloco")


def elastic(step, workers):
    matrix = np.diag([1 - 0.2 * workers] + [0.8] * workers)
    matrix[0, 1:] = matrix[1:, 0] = 0.2
    return matrix


@pytest.fixture
def start(documented_rules, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    teams = []

    def start(exchange, workers=2, **arguments):
        options = dict(exchange)
        teams.append(Team(options.pop("method"), workers, options, worker=ScriptedWorker, **arguments))
        return teams[-1]

    yield start
    for team in teams:
        team.end()


def distance(models, expected):
    return max(np.abs(model[name] - np.asarray(expected[name])).max() for model in models if model for name in expected)


@pytest.mark.slow
@pytest.mark.parametrize(("load", "workers"), [("load_state_dict", 2), ("load_weights", 3), ("load_head", 2)])
@pytest.mark.parametrize("name", EXCHANGES)
@pytest.mark.in_ci(
    *(f"{name}-load_state_dict-2" for name in IN_CI), "diloco_with_sign-load_weights-3", "*sign-load_head-2"
)
def test_loaded_weights_stay_loaded(start, subtests, name, load, workers):
    def loaded(seed):
        return {key: value for key, value in values(seed).items() if load != "load_head" or "head" in key}

    team = start(EXCHANGES[name], workers)
    if EXCHANGES[name]["method"] not in REJECT_LOADS:
        team.ask("train", 12)
        team.ask(load, 1)
        models = [model for _ in range(12) for model in team.ask("train", 1, 0.0)]
        with subtests.test("during training"):
            # A compressor spreads the quantization error of the other tensors' updates, about 0.1, over the whole
            # block.
            shares_noise = load == "load_head" and any(word in str(EXCHANGES[name]) for word in ("compress", "Choco"))
            assert distance(models, loaded(1)) < (0.3 if shares_noise else ROUNDING.get(name, 1e-4))
            assert not any(team.ask("warnings"))
    team.ask("train", 12)
    team.ask(load, 2)
    with subtests.test("at the end"):
        assert distance(team.ask("close"), loaded(2)) < 1e-5


KEEP_RESETS = {
    **dict.fromkeys(["persyn", "streamed_persyn", "streamed_matrix", "tracking", "scaffold"], 1e-5),
    **dict.fromkeys(["ring_float16", "ring_int8", "ring_modulo"], 1e-5),
    # The reset is compressed like an update, and is about 20 times as large.
    **{"persyn_bfloat16": 1e-3, "persyn_int8": 2e-3, "persyn_int2": 0.3, "overlapped_modulo": 0.03},
}
MAY_UNDO_RESETS = ("choco_sign", "choco_top_k", "choco_from_weights", "median", "relay_sum", "fedprox", "sparse_loco")
"""Rules for which gosgd cannot prove that a reset goes wrong."""


@pytest.mark.slow
@pytest.mark.parametrize("name", EXCHANGES)
@pytest.mark.in_ci("streaming_diloco", "gosgd", "scaffold")
def test_habits_get_no_warning_and_a_reset_works_or_stops_the_job(start, name):
    team = start(EXCHANGES[name])
    for habit in ("clip", "prune", "perturb_and_restore", "evaluate_other_weights"):
        team.ask("train", 16, 1.0, habit)
    assert not any(team.ask("warnings"))
    team.ask("train", 4, 0.0)
    team.ask("reset")
    if any(errors := team.ask("train_until_stopped", 24, 0.0)):
        assert all("add loaded_weights to run.allow" in error for error in errors)
        assert name not in (*KEEP_RESETS, *MAY_UNDO_RESETS)
        return
    error = distance(team.ask("close"), {"head.weight": 0})
    assert name in ("fedprox", "sparse_loco") or error < KEEP_RESETS.get(name, 1e-5)
    assert any(team.ask("warnings")) == (name in MAY_UNDO_RESETS)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize(("name", "is_kept"), [("gosgd", True), ("ad_psgd", True), ("easgd", False)])
def test_an_initialization_in_the_first_step_works_unless_central_weights_predate_it(start, name, is_kept):
    team = start(EXCHANGES[name])
    team.ask("reset")
    assert any(team.ask("train_until_stopped", 24, 0.0)) != is_kept
    assert not is_kept or distance(team.ask("close"), {"head.weight": 0}) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("allow", [[], ["unexchanged_tensors"]])
@pytest.mark.in_ci("allow0")
def test_a_script_stops_if_a_frozen_parameter_drifts_apart(start, allow):
    team = start({"method": "persyn", "tau": 50, "allow": allow}, frozen=["head"])
    errors = [worker.ask("train_until_stopped", 9, 1.0, "follow_body") for worker in team.workers]
    assert ("'head.weight' changes during training, but is not exchanged" in "".join(errors)) == (not allow)


@pytest.mark.slow
def test_a_load_leaves_the_other_tensors_alone_and_so_does_putting_weights_back(start):
    plain, loading = start(DILOCO), start(DILOCO)
    loading.ask("train", 5)
    loading.ask("evaluate_other_weights")
    loading.ask("train", 2)
    loading.workers[0].ask("evaluate_other_weights")
    loading.ask("train", 2)
    loading.ask("load_head", 1)
    for model, expected in zip(loading.ask("train", 11), plain.ask("train", 20), strict=True):
        assert distance([model], {"body.weight": expected["body.weight"]}) == 0
    assert not any(loading.ask("warnings"))


@pytest.mark.slow
def test_workers_that_load_different_weights_meet_at_their_mean(start):
    team = start(DILOCO)
    team.ask("train", 9)
    for seed, worker in enumerate(team.workers):
        worker.ask("load_state_dict", seed)
    assert (
        distance(team.ask("train", 12, 0.0), {key: (one + values(1)[key]) / 2 for key, one in values(0).items()}) < 1e-4
    )


@pytest.mark.slow
def test_a_load_on_one_collective_worker_stops_the_job(start):
    team = start({"method": "diloco", "tau": 8})
    team.ask("train", 3)
    team.workers[1].ask("load_state_dict", 1)
    team.workers[0].ask("train", 2)
    with pytest.raises(RemoteError, match=r"(?s)on only some workers.*on all workers at the same step.*loaded_weights"):
        team.workers[1].ask("train", 2)


@pytest.mark.slow
def test_an_allowed_load_on_one_worker_is_averaged_in(start):
    team = start({"method": "diloco", "tau": 4, "allow": ["loaded_weights"]})
    team.ask("train", 3)
    team.workers[1].ask("load_state_dict", 1)
    first, second = team.ask("train", 5)
    assert distance([first], second) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("method", REJECT_LOADS)
@pytest.mark.in_ci("async_diloco")
def test_a_method_that_cannot_keep_a_load_stops_but_not_for_clipping(start, method):
    team = start({"method": method})
    team.ask("train", 5, 1.0, "clip_by_loading")
    team.ask("train", 5, 1.0, "evaluate_other_weights")
    team.ask("train", 2)
    team.ask("load_state_dict", 1)
    for worker in team.workers:
        with pytest.raises(RemoteError, match=f"(?s)the method {method} takes that for a local update.*loaded_weights"):
            worker.ask("train", 2)


def take_turns(team, rounds, scale=0.0):
    """Step one worker at a time, which leaves messages unread, and return the last weights."""
    return [worker.ask("train", 1, scale) for _ in range(rounds) for worker in team.workers][-len(team.workers) :]


GOSSIP = {"method": "gosgd", "rho": 1}
ASYNCHRONOUS = {
    "gosgd": GOSSIP,
    "blocks": GOSSIP | {"blocks": 3},
    "uniform": GOSSIP | {"peers": "uniform"},
    "downpour": {"method": "downpour", "n_push": 2, "n_fetch": 2},
    "easgd": {"method": "easgd", "mode": "async", "tau": 1},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ASYNCHRONOUS)
@pytest.mark.in_ci("blocks", "easgd")
def test_weights_stay_loaded_if_the_workers_load_them_at_different_times(start, name):
    team = start(ASYNCHRONOUS[name], 3)
    for seed in (1, 2):
        take_turns(team, 4, 1.0)
        for worker in team.workers:
            worker.ask("load_state_dict", seed)
            take_turns(team, 2)
        assert distance(take_turns(team, 2), values(seed)) < 1e-5
    assert distance(team.ask("close"), values(2)) < 1e-5
    assert not any(team.ask("warnings"))


@pytest.mark.slow
def test_gossip_averages_the_other_tensors_as_if_nothing_had_been_loaded(start):
    results = []
    for loads in (False, True):
        team = start(GOSSIP, 3)
        take_turns(team, 4, 1.0)
        for worker in team.workers:
            if loads:
                worker.ask("load_head", 1)
            take_turns(team, 1, 1.0 if worker is not team.workers[-1] else 0.0)
        results.append(take_turns(team, 2))
    for plain, loaded in zip(*results, strict=True):
        assert distance([loaded], {key: plain[key] for key in ("body.weight", "statistic")}) == 0


@pytest.mark.slow
@pytest.mark.parametrize("steps_after", [0, 30])
@pytest.mark.in_ci("0")
def test_gossip_ends_between_the_different_weights_that_the_workers_load(start, steps_after):
    team = start(GOSSIP)
    take_turns(team, 5, 50.0)
    for seed, worker in enumerate(team.workers, 1):
        worker.ask("load_state_dict", seed)
    take_turns(team, steps_after)
    (final,) = filter(None, team.ask("close"))
    first, second, result = (np.concatenate([one[key] for key in final]) for one in (values(1), values(2), final))
    share = np.dot(result - first, second - first) / np.dot(second - first, second - first)
    assert 0 < share < 1 and np.abs(first + share * (second - first) - result).max() < 1e-5
    assert not any(team.ask("warnings"))


@pytest.mark.slow
def test_gossip_keeps_loaded_tensors_that_were_unfrozen_during_training(start):
    team = start(GOSSIP, frozen=["head"])
    team.ask("unfreeze")
    for seed, load in enumerate(["load_state_dict", "load_head"], 1):
        take_turns(team, 8, 1.0)
        team.ask(load, seed)
        assert distance(take_turns(team, 4), {"head.weight": values(seed)["head.weight"]}) < 1e-5
    assert not any(team.ask("warnings"))


@pytest.mark.slow
def test_a_load_on_one_gossip_worker_is_averaged_in_and_a_later_one_on_all_is_kept(start):
    team = start(GOSSIP)
    take_turns(team, 3)
    team.workers[1].ask("load_state_dict", 1)
    first, second = take_turns(team, GRACE_STEPS + 20)
    assert distance([first], second) < 1e-4
    assert min(distance([first], values(seed)) for seed in (0, 1)) > 0.5
    assert [len(lines) for lines in team.ask("warnings")] == [1, 0]
    team.ask("load_state_dict", 2)
    assert distance(take_turns(team, 3), values(2)) < 1e-5


@pytest.mark.slow
def test_gossip_workers_that_load_all_the_time_still_average(start):
    team = start(GOSSIP)
    for seed in range(6):
        team.workers[1].ask("load_head", seed)
        first, second = take_turns(team, 4)
    assert distance([first], second) < 0.1
    assert all(team.ask("warnings"))


@pytest.mark.slow
def test_gossip_warns_if_the_workers_end_with_different_loads(start):
    team = start({"method": "gosgd", "rho": 1})
    team.ask("train", 3)
    team.workers[1].ask("load_state_dict", 1)
    team.ask("close")
    assert any(team.ask("warnings"))


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_load_also_replaces_the_master_weights_of_bfloat16(start, device):
    team = start(DILOCO | {"compress": "sign", "allow": ["low_precision_weights"]}, device=device, dtype=torch.bfloat16)
    team.ask("train", 20, 1.0, "perturb_and_restore")
    team.ask("load_state_dict", 1)
    team.ask("train", 12, 0.0)
    assert distance(team.ask("close"), {name: one.bfloat16().float() for name, one in values(1).items()}) == 0
    assert not any(team.ask("warnings"))


@pytest.fixture
def alone():
    worker = ScriptedWorker("diloco", 0, {"tau": 2})
    with worker.exchange:
        worker.train(5)
        yield worker


@pytest.mark.parametrize("loads_first", [False, True])
def test_weights_that_are_loaded_with_the_exchange_state_continue_exactly(alone, loads_first):
    if loads_first:
        alone.load_head(1)
    alone.save()
    expected = alone.train(6)
    alone.restore()
    assert distance([alone.train(6)], expected) == 0


def test_an_edit_of_the_state_dict_stays_loaded(alone):
    alone.edit_state_dict()
    assert alone.train(6, 0.0)["head.weight"][7] == 50


def test_loading_in_every_step_keeps_the_outer_momentum(alone):
    alone.train(3, 1.0, "clip_by_loading")
    alone.save()
    expected = alone.train(8, 1.0, "clip_by_loading")
    alone.restore()
    assert distance([alone.train(8, 1.0, "clip")], expected) == 0


def test_a_large_update_that_a_graph_replays_is_training(alone):
    alone.model.body.weight.detach().clamp_(-100, 100)
    alone.replay([0.001] * 3 + [0.5] + [0.001] * 20 + [0.5] * 20)
    assert not alone.warnings()


def test_a_reset_between_replays_of_a_graph_stops_the_job(alone):
    alone.replay([0.001] * 3)
    alone.model.head.reset_parameters()
    with pytest.raises(ValueError, match=r"'head\.weight' was changed abruptly"):
        alone.replay([0.001] * 20)


@pytest.mark.parametrize("moment", ["before", "after"])
def test_weights_that_are_swapped_in_and_out_around_a_replay_of_a_graph_are_no_load(alone, moment):
    alone.replay([0.01])
    alone.save()
    alone.replay([0.01] * 9)
    expected = alone.weights()
    alone.restore()
    alone.replay([0.01] * 2)
    alone.replay([0.01], **{moment: alone.evaluate_other_weights})
    alone.replay([0.01] * 6)
    assert distance([alone.weights()], expected) == 0


def test_weights_that_are_loaded_between_replays_of_a_graph_stay(alone):
    alone.replay([0.01] * 3)
    alone.load_state_dict(1)
    alone.replay([0.0] * 6)
    assert distance([alone.weights()], values(1)) == 0


def test_copies_of_the_model_do_not_refer_to_gosgd(alone):
    assert b"gosgd" not in pickle.dumps(alone.model)
    duplicate = copy.deepcopy(alone.model)
    duplicate.load_state_dict(values(1))
    assert torch.equal(duplicate.statistic, values(1)["statistic"])
