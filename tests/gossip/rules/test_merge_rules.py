"""Update rules with GoSGD, and `mix.gather` with topologies."""

from pathlib import Path

import numpy as np
import pytest
import torch
from support.merge_rules import Clipped, Deaf
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, outcome, train
from support.workers import make_model

import gosgd
from gosgd.launch.cli.parser import parser
from gosgd.launch.experiments.consensus.cases import build_cases

RECORDING = "exchange.rule=support.merge_rules:Recording"


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Maximum(gosgd.UpdateRule):
    def merge(self, weights, message, state):
        return message.share * torch.maximum(weights, message.weights)


@pytest.mark.parametrize(("compress", "tolerance"), [(None, 1e-6), ("int8", 0.02)])
def test_custom_merge_rule_applies_to_parameters_but_not_buffers_or_final_average(team, compress, tolerance):
    options = {"rho": 1, "peers": "uniform", "rule": Maximum, "compress": compress, "compensate": False}
    workers = team("gosgd", 2, options, kind="batch_norm")
    sender, receiver = workers.workers
    workers.ask("start")
    workers.ask("perturb")
    sent, own = workers.vectors()
    sender.ask("drift", np.zeros((1, len(own))))
    receiver.ask("maintain")
    merged = receiver.ask("vector")
    first_layer, buffers = slice(48), slice(-32, None)
    np.testing.assert_allclose(merged[first_layer], np.maximum(own, sent)[first_layer] / 3, atol=tolerance)
    np.testing.assert_allclose(merged[buffers], (2 * own + sent)[buffers] / 3, atol=1e-6)
    assert workers.audit().balanced
    last = workers.last(workers.ask("close", 60.0, False))
    np.testing.assert_allclose(last.ask("vector"), (sent + 3 * merged) / 4, atol=1e-6)


@pytest.mark.slow
def test_default_merge_matches_plain_gosgd_and_rule_state_survives_resume():
    train("plain", IRREGULAR)
    train("rule", IRREGULAR, RECORDING)
    assert outcome("rule")[0] == outcome("plain")[0]
    before = lines(Path("merges-0.jsonl"))
    assert {line["sender"] for line in before} == {1, 2}
    assert max(line["staleness"] for line in before) >= 2, "a message takes two steps"
    train("rule", IRREGULAR, RECORDING, "train.steps=30", "--resume=auto")
    after = lines(Path("merges-0.jsonl"))[len(before) :]
    assert after and all(line["gradients"] - line["step"] in (0, 1) for line in after)


@pytest.mark.slow
@pytest.mark.nightly
def test_rule_with_ddp_replicas_matches_single_process_worker():
    train("plain", "exchange.rule=support.merge_rules:Clipped")
    train("replicated", "exchange.rule=support.merge_rules:Clipped", "train.replicate=2")
    torch.testing.assert_close(outcome("replicated")[0], outcome("plain")[0], rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["nan", "SIGKILL"])
@pytest.mark.in_ci("nan")
def test_rule_state_is_reset_when_worker_recovers_from_peer_weights(fault, monkeypatch, capfd):
    monkeypatch.setenv("FAULT", fault)
    assert train("run", RECORDING, "train.steps=30" if fault == "nan" else "train.steps=3000")["loss"] < 3
    assert "worker 1 initializes the rule's state at step" in "".join(capfd.readouterr())


class Median(gosgd.UpdateRule):
    def exchange(self, weights, state, mix):
        ranks = mix.gather(torch.tensor(self.rank))
        assert list(ranks) == list(ranks.values()) == sorted((self.rank + hop) % 4 for hop in range(3))
        return self.merge(mix.gather(weights))

    def merge(self, gathered):
        """Return the median. Despite its name, this helper must not be mistaken for GoSGD's `merge` hook."""
        return torch.stack(list(gathered.values())).median(0).values


def test_custom_rule_can_gather_neighbour_weights_and_take_their_median(team):
    matrix = sum(np.roll(np.eye(4), hop, 1) for hop in range(3)) / 3
    workers = team("matrix", 4, {"schedule": matrix, "rule": Median})
    workers.ask("start")
    workers.ask("perturb")
    before = workers.vectors()
    workers.ask("drift", np.zeros((1, before.shape[1])))
    np.testing.assert_array_equal(workers.vectors()[:, :96], [np.median(before[row > 0, :96], 0) for row in matrix])


class Addressed(gosgd.UpdateRule):
    def exchange(self, weights, state, mix):
        weights.zero_()
        received = mix.gather({peer: torch.tensor([[10 * self.rank + peer]]) for peer in mix.peers})
        for sender, value in received.items():
            weights[sender] = value[0, 0]
        return weights


@pytest.mark.slow
def test_gather_sends_each_peer_its_own_tensor_even_if_a_worker_sends_none(team):
    only_to_lower_ranks = np.array([[0.5, 0.25, 0.25], [0, 0.5, 0.5], [0, 0, 1]])
    workers = team("matrix", 3, {"schedule": only_to_lower_ranks, "rule": Addressed, "allow": ["separate_models"]})
    workers.ask("start")
    workers.ask("steps", 1, 0.0)
    assert workers.vectors()[:, :3].tolist() == [[0, 10, 20], [0, 0, 21], [0, 0, 0]]
    assert [stats["sent_bytes"] for stats in workers.ask("stats")] == [0, 8, 16]


def test_gather_rejects_a_rank_that_is_not_a_peer():
    class ToItself(gosgd.UpdateRule):
        def exchange(self, weights, state, mix):
            return mix.gather({self.rank: weights})

    exchange = gosgd.build("matrix", make_model("plain"), schedule="ring", rule=ToItself)
    with pytest.raises(ValueError, match=r"the keys \[0\].*mix.peers, which are \[\]"), exchange:
        exchange.step()


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        ("gosgd", {"rule": gosgd.FedProx}, "`exchange`, which the method gosgd never calls"),
        ("gosgd", {"rule": gosgd.GradientTracking}, "got a call of mix"),
        ("gosgd", {"rule": Deaf, "blocks": 2}, "expected 0 or 1"),
        ("gosgd", {"rule": Deaf, "trace": "events"}, "cannot run a rule"),
        ("matrix", {"rule": Clipped, "schedule": "ring"}, "`merge`, which the method matrix never calls"),
    ],
)
def test_options_without_effect_are_rejected(method, options, message):
    with pytest.raises(ValueError, match=message):
        gosgd.METHODS.config(method).of(**options).check(4)


def test_averaging_with_peers_inside_gradient_hook_raises_with_asynchronous_gossip():
    class Mixing(gosgd.UpdateRule):
        def gradient(self, gradient, weights, state, mix):
            return mix(gradient)

    model = make_model("plain")
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ValueError, match="use the method matrix"), gosgd.attach(model, optimizer, rule=Mixing):
        optimizer.step()


def test_consensus_command_applies_options_only_to_supporting_methods():
    def compared(*options):
        words = ["consensus", "--methods=gosgd,ring,persyn", "--rhos=0.1", *(f"--option={one}" for one in options)]
        return {case.method: case.custom_code for case in build_cases(parser().parse_args(words))}

    assert compared("rule=support.merge_rules:Deaf", "rule=gosgd:FedProx") == {
        "gosgd+support.merge_rules:Deaf": "the rule Deaf",
        "ring+gosgd:FedProx": "the rule FedProx",
        "persyn": "",
    }
    assert list(compared("overlap_steps=2")) == ["gosgd", "ring+overlap_steps=2", "persyn+overlap_steps=2"]
