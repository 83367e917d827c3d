"""`gosgd explain` first prints a recommended `exchange` line and its step time, or why it cannot predict one."""

import json
from pathlib import Path

import pytest

from gosgd.configs import load
from gosgd.gossip.analysis import expected_error
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.methods.persyn import PerSynConfig
from gosgd.launch.cli.main import main
from gosgd.launch.jobs.cluster_prediction import predict, traffic_warning
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.trainers.config import RunConfig

LINK = ["--workers=4", "--hosts=4", "--bandwidth=200Mbit/s", "--step-time=2s"]
RING = "exchange={method: matrix, schedule: ring, tau: 8}"


@pytest.fixture
def explain(job, capsys, monkeypatch):
    monkeypatch.setattr(expected_error, "_MAX_SIMULATED_EVENTS", 0)

    def run(*arguments):
        assert main(["explain", *arguments]) == 0
        output = capsys.readouterr().out
        return json.loads(output)["cluster"] if "--json" in arguments else output

    return run


@pytest.mark.parametrize(
    "model",
    [pytest.param("gpt2", marks=pytest.mark.slow), "cifar10 simulate.model_size=498MB", "--model-size 498MB"],
)
def test_the_answer_comes_first_needs_no_data_and_can_be_pasted(explain, model):
    answer, _ = explain(*model.split(), *LINK, "--step-time=0.5s").split("\n\n", 1)
    assert answer.startswith("exchange: {method: ")
    assert "\n# predicted: 500 ms per step, and 30" in answer  # DDP sends 1.5 x 498 MB at 25 MB/s
    Path("pasted.yaml").write_text(f"extends: digits\n{answer}")
    assert main(["validate", "pasted.yaml"]) == 0


def test_the_advice_has_numbers_instead_of_placeholders(explain):
    text = explain("--model-size=4GB", *LINK, "--workers=8")
    assert "tau: 4, blocks: 4" in text and "train.replicate: 2" in text
    assert "# predicted: 2 s per step" in text, "the link carries the advised period"


@pytest.mark.parametrize(
    ("timing", "method"), [("1", "fully_sync"), ("[1, 1, 1, 2]", "balanced_sync"), ("1, jitter: 0.7", "gosgd")]
)
def test_the_answer_suits_the_stragglers_of_the_simulate_section(explain, timing, method):
    text = explain("digits", f"simulate={{bandwidth: 1Gbit/s, step_time: {timing}}}", "--workers=4")
    assert text.startswith(f"exchange: {{method: {method}")


@pytest.mark.parametrize(
    "options", ["matrix, schedule: ring, blocks: 4, overlap_steps: 1, tau", "persyn, tau", "easgd, mode: async, tau"]
)
def test_a_huge_period_costs_no_time(explain, options):
    cluster = explain("digits", f"exchange={{method: {options}: 1000000000}}", *LINK, "--json")
    assert cluster["this"]["step_s"] == pytest.approx(2)


@pytest.mark.parametrize(
    ("layout", "method"),
    [
        ("--workers=32 --hosts=32", "gosgd"),
        ("--workers=4 train.replicate=8", "persyn"),
        ("train.shard=2 train.channels_last=false", "persyn"),
        ("simulate.jitter=0.7 simulate.step_time=1", "gosgd"),
    ],
)
@pytest.mark.slow
def test_persyn_is_advised_for_few_equal_workers(explain, layout, method):
    assert explain("cifar10", "--model-size=4GB", *LINK, *layout.split()).startswith(f"exchange: {{method: {method}")


def test_the_automatic_rate_sends_at_most_one_message_per_step_to_each_other_host(explain):
    job = ["cifar10", "exchange.rho=auto", "--model-size=25MB", *LINK, "--hosts=2", "--bandwidth=100Gbit/s", "--json"]
    assert explain(*job)["this"]["inter_node_bytes"] == pytest.approx(2 * 25e6)


def test_a_huge_model_is_predicted(explain):
    cluster = explain("digits", RING, "simulate={step_time: 1, model_size: 1000000TB}", *LINK, "--json")
    assert [cluster["this"]["step_s"], cluster["ddp"]["step_s"]] == pytest.approx([1e10, 6e10], rel=0.01)


@pytest.mark.parametrize("bandwidth", ["1GB/s", "1TB/s"])
def test_joining_gradient_buckets_does_not_change_the_step_time(bandwidth, monkeypatch):
    simulate = f"simulate={{step_time: 1, jitter: 0.3, model_size: 1GB, latency: 1ms, bandwidth: {bandwidth}}}"
    run = load("digits_fully_sync", [simulate], RunConfig).config
    separate = predict(run, run.exchange, run.simulate, None)
    monkeypatch.setattr("gosgd.gossip.simulation.simulated_clock._MAX_BUCKET_RUNS", 4)
    assert predict(run, run.exchange, run.simulate, None) == pytest.approx(separate, rel=1e-12)


@pytest.mark.parametrize(("batch_size", "step_s"), [(1, 2), (2, 1.5), (5, 1.2)])
def test_balanced_sync_divides_whole_samples(batch_size, step_s):
    job = ["exchange={method: balanced_sync}", "simulate={step_time: [1, 1, 1, 3]}", "run.workers=4"]
    run = load("digits", [*job, f"data.batch_size={batch_size}"], RunConfig).config
    assert predict(run, run.exchange, run.simulate, None).step_s == pytest.approx(step_s)


def test_a_rule_without_a_cost_model_is_not_predicted(explain):
    cluster = explain("digits", RING, "exchange.rule=gosgd:ChocoSign", *LINK, "--json")
    assert cluster["this"]["step_s"] is None
    assert cluster["notes"][0].startswith("cannot predict this job: the rule ChocoSign")


@pytest.mark.parametrize("unequal", ["jitter=0.7", "bandwidth=[1Gbit/s, 1Gbit/s, 1Gbit/s, 200Mbit/s]"])
def test_the_automatic_rate_of_unequal_workers_is_only_bounded(explain, unequal):
    simulate = "simulate={step_time: 1, model_size: 500MB, bandwidth: 1Gbit/s}"
    text = explain("cifar10", "exchange.rho=auto", simulate, f"simulate.{unequal}", "--workers=4")
    assert "<=: cannot predict these bytes" in text


@pytest.mark.slow
def test_ad_psgd_on_many_workers(explain):
    job = ["cifar10", "exchange={method: p2p}", "--model-size=4GB", *LINK, "--workers=32", "--json"]
    fast = explain(*job, "--hosts=32", "--bandwidth=1TB/s")["this"]
    assert fast["inter_node_bytes"] == pytest.approx(4e9, rel=0.1), "a request and a reply in two steps"
    ring = explain(*job, "exchange.schedule=ring")["this"]
    assert ring["bytes_are_upper_bound"] and ring["inter_node_bytes"] == 50e6


def test_a_new_method_does_not_inherit_a_cost_model():
    class Derived(PerSynConfig):
        pass

    run = load("digits", ["simulate={step_time: 1}"], RunConfig).config
    with pytest.raises(ValueError, match="has no cost model"):
        predict(run, Derived(tau=2), run.simulate, None)


@pytest.mark.parametrize("period", ["auto", 10])
def test_launch_does_not_count_compressed_updates_as_float32(period):
    run = load("gpt2", [f"exchange={{method: async_diloco, period: {period}}}", "run.workers=32"], RunConfig).config
    assert traffic_warning(run, run.exchange, nodes=4) is None


@pytest.mark.parametrize(
    ("method", "copies"),
    [
        ("fully_sync", [1, 0]),
        ("easgd", [0, 0]),
        ("persyn, tau: 8", [0, 1.5]),
        ("gosgd", [0, 1.08]),
        ("async_diloco", [0, 0.097]),
        ("downpour", [0, 3]),
    ],
)
def test_start_and_finish_are_shown(explain, method, copies):
    row = explain("cifar10", f"exchange={{method: {method}}}", "simulate.model_size=25MB", *LINK, "--json")["this"]
    assert [row["start_s"], row["finish_s"]] == pytest.approx(copies, rel=0.01)


@pytest.mark.slow
def test_a_transfer_beyond_the_timeout_gets_advice(explain):
    ring = ["digits", RING, "simulate={step_time: 1, model_size: 4GB}", *LINK]
    assert "takes 320 s, and may time out after 300 s; set exchange.timeout_s=700" in explain(*ring)
    assert "time out" not in explain(*ring, "exchange.timeout_s=700")


def test_a_job_on_several_hosts_warns_of_its_timeout_before_it_starts(job, capsys, monkeypatch, request):
    directory = ShmDirectory.create(4, 4)
    request.addfinalizer(directory.remove)
    # Sending two model copies takes 973 s.
    monkeypatch.setattr("gosgd.launch.jobs.cluster_prediction._SLOW_LINK", "10B/s")

    def messages(local_workers, *overrides):
        loaded = load("small.yaml", [RING, "run.workers=4", *overrides], RunConfig)
        make_plan(loaded, "never", local_world_size=local_workers, job=directory)
        return capsys.readouterr().err

    assert "set exchange.timeout_s=2000" in messages(1)
    assert "timeout_s" not in messages(4) + messages(1, "exchange.timeout_s=2000")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--hosts 4", "got no CONFIG"),
        ("--model-size 7B", "one billion float32 parameters are 4GB"),
        ("cifar10 --bandwidth 1Gbit/s", "set --model-size"),
        ("digits --hosts 0", "got --hosts 0"),
        ("--model-size 498MB --hosts 1000000000 --bandwidth 200Mbit/s", "got --hosts 1000000000, expected 1 to"),
    ],
)
def test_an_incomplete_question_is_rejected(job, capsys, words, message):
    assert main(["explain", *words.split()]) == 2
    assert message in capsys.readouterr().err


def test_following_the_advice_does_not_change_it(explain):
    cluster = ["--model-size=498MB", *LINK[1:]]
    answer, _ = explain("digits", "--workers=32", *cluster).split("\n\n", 1)
    Path("pasted.yaml").write_text(f"extends: digits\n{answer}")
    run, before = (load(name, [], RunConfig).config for name in ("pasted.yaml", "digits"))
    assert (run.run.workers, run.train.replicate, run.data.batch_size) == (4, 8, 8 * before.data.batch_size)
    again, _ = explain("pasted.yaml", *cluster).split("\n\n", 1)
    assert again.splitlines() == [line for line in answer.splitlines() if line.startswith(("exchange", "#"))]


@pytest.mark.parametrize("job_words", ["small.yaml train.replicate=2", "small.yaml train.shard=2", "loop.yaml"])
def test_no_method_is_advised_that_the_job_rejects(explain, job_words):
    Path("advised_loop.py").write_text("def main(worker): ...")
    Path("loop.yaml").write_text(
        "{name: a, loop: {name: 'advised_loop:main'}, exchange: {method: gosgd}, train: {steps: 9}}"
    )
    cluster = "simulate={bandwidth: 1Gbit/s, step_time: [1, 2], model_size: 1MB}"
    text = explain(*job_words.split(), cluster, "--workers=2")
    assert text.startswith("exchange: {method: gosgd") and "{method: balanced_sync" not in text


@pytest.mark.parametrize("hosts", [4, 32])
def test_a_step_time_that_needs_an_absurd_period_comes_with_a_warning(explain, hosts):
    cluster = [f"--hosts={hosts}", "--bandwidth=10Mbit/s"]  # too slow for PerSyn, so GoSGD is advised
    assert " steps\n# warning: the workers would hardly" in explain("--model-size=999999999999TB", *cluster)
    assert " steps\n\n" in explain("--model-size=498MB", *cluster)


def test_one_cluster_has_one_answer_with_its_assumptions(explain):
    Path("advised_loop.py").write_text("def main(worker): ...")
    Path("loop.yaml").write_text(
        "{name: a, loop: {name: 'advised_loop:main'}, exchange: {method: gosgd}, train: {steps: 9}}"
    )
    jobs = "--workers=32", "loop.yaml --workers=32", "loop.yaml train.replicate=8 --workers=4"
    texts = [explain(*job.split(), "--model-size=498MB", *LINK[1:]) for job in jobs]
    for text in texts:
        assert (
            text.startswith("exchange: {method: persyn")
            and "orthogonalize: true}" in text
            and "unknown size" not in text
        )
        assert "It assumes AdamW, because the optimizer is unknown; equally fast" in text and "gosgd compare" in text
    assert "train: {replicate: 8, orthogonalize: true}" in texts[1] and "keeps its batch size per GPU" in texts[1]


@pytest.mark.parametrize(
    ("settings", "is_advised"),
    [
        ("optimizer.name=adamw", True),
        ("optimizer.name=sgd", False),
        ("optimizer.name=muon", False),
        ("optimizer.name=adamw train.shard=2", False),
        ("optimizer.name=adamw train.init_from=weights.pt", False),
        ("optimizer.name=adamw model.hidden=[]", False),
        ("optimizer.name=adamw --model-size=4GB --step-time=1s", False),  # it would add half a step
        ("optimizer.name=adamw --bandwidth=1TB/s", True),
    ],
)
def test_orthogonal_updates_are_advised_where_they_have_won(explain, settings, is_advised):
    answer, _ = explain("small.yaml", "--model-size=498MB", *LINK, *settings.split()).split("\n\n", 1)
    assert ("train: {orthogonalize: true}" in answer) == ("adds about 2% to a step" in answer) == is_advised


@pytest.mark.parametrize("simulate", ["", "simulate: {latency: 5ms}"])
def test_a_job_without_an_exchange_gets_one_recommended(explain, capsys, simulate):
    Path("open.yaml").write_text(
        "name: open\ndata: {name: digits}\nmodel: {name: mlp}\noptimizer: {name: sgd, lr: 0.1}\ntrain: {steps: 9}\n"
        + simulate
    )
    output = explain("open.yaml", *LINK)
    assert output.startswith("exchange: {method: ") and "this job" not in output and "consensus" not in output
    assert main(["explain", "open.yaml", "--plot", "graph.png"]) == 2
    assert "exchange: got nothing" in capsys.readouterr().err
    assert main(["explain", "open.yaml", "simulate=null"]) == 2
    assert "got no exchange and no bandwidth" in capsys.readouterr().err
