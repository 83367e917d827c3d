"""SIGTERM at seeded random times, with a grace period of 30 s and a link that needs 48 s to send the model."""

import contextlib
import json
import random
import signal
import time

import pytest
from safetensors.torch import load_file
from support.cluster_of_hosts import Cluster
from support.hosts import why_no_network
from support.launching import processes, until
from support.preempted_training import completed_steps

from benchmarks.common.network_namespaces import network
from gosgd.trainers.run_files.run_directory import read_lines

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_no_network()), reason=why_no_network())]
STEPS = 14
JOB = f"""\
name: preempted
data: {{name: digits, batch_size: 2}}
model: {{name: 'support.preempted_training:Model', differs: false}}
optimizer: {{name: 'support.preempted_training:Counter', lr: 1}}
train: {{steps: {STEPS}, stop: each}}
run: {{eval_every: 0, tensorboard: false}}
"""
METHODS = {
    "gosgd": "{method: gosgd, rho: 0.3}",
    "diloco": "{method: diloco, compress: sign, tau: 4, blocks: 4, overlap_steps: 1, outer_lr: 1, outer_momentum: 0}",
    "async_diloco": "{method: async_diloco, period: 4}",
    "downpour": "{method: downpour, n_push: 5, n_fetch: 5}",
}
PHASES = {
    "start": ["model.differs=true"],
    "steps": [],
    "evaluation": ["run.eval_every=2"],
    "checkpoint": ["run.checkpoint_every=3"],
    "finish": [],
}


@contextlib.contextmanager
def running(job, net, *arguments):
    hosts = Cluster(job, 2, net)
    try:
        hosts.start_all("job.yaml", *arguments)
        yield hosts
    finally:
        hosts.end()


@contextlib.contextmanager
def on_slow_link(job, *arguments):
    (job / "job.yaml").write_text(JOB)
    (job / "preemptible").touch()
    with network(2) as net:
        net.limit(1, 0.5, queue_ms=200, also_received=True)
        with running(job, net, *arguments) as hosts:
            yield hosts
    (job / "preemptible").unlink()


def saved_steps(job):
    folders = [job / f"run/checkpoints/worker-{rank}" for rank in range(2)]
    return [max((int(path.stem[5:]) for path in folder.glob("step-*")), default=0) for folder in folders]


def has_reached(job, phase, method):
    if phase == "finish":
        return saved_steps(job) == [STEPS, STEPS]
    if (phase, method) == ("evaluation", "diloco"):  # this evaluation begins with a transfer
        return 2 in completed_steps(job, 0)
    return len([*job.glob(f"{phase}-*")]) >= (2 if phase == "start" else 1)


def preempt(job, hosts, signalled=(0, 1), steps=None):
    """Send SIGTERM, and check that all workers checkpoint their last step and exit without being killed."""
    start_time = time.monotonic()
    for host in signalled:
        hosts.running[host].send_signal(signal.SIGTERM)
    hosts.ended()
    until(lambda: not processes(job))
    output = hosts.errors(0) + hosts.errors(1)
    print(f"saved the steps {saved_steps(job)}, and exited after {time.monotonic() - start_time:.1f} s")
    assert saved_steps(job) == (steps or [len(completed_steps(job, rank)) for rank in range(2)]), output
    for complaint in ("killed after", "forcefully exiting", "before it had saved", "may be missing", "Cancelled"):
        assert complaint not in output, output


def resume(job, *arguments):
    """Resume the job, check that each worker took each step exactly once, and return the median final weight."""
    with running(job, None, "--resume=auto", *arguments) as hosts:
        assert hosts.ended() == [0, 0], hosts.errors(0) + hosts.errors(1)
    assert not json.loads((job / "run/final/summary.json").read_text())["interrupted"]
    assert completed_steps(job, 0) == completed_steps(job, 1) == [*range(1, STEPS + 1)]
    return float(load_file(job / "run/final/model.safetensors")["weight"].median())


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.in_ci("diloco-evaluation-0", "gosgd-finish-0", "downpour-steps-2")
def test_a_preempted_job_resumes_without_losing_a_step(job, method, phase, seed):
    arguments = [f"exchange={METHODS[method]}", *PHASES[phase]]
    if (method, phase) == ("downpour", "finish"):
        arguments += ["exchange.n_push=20", "exchange.n_fetch=20"]
    with on_slow_link(job, *arguments) as hosts:
        until(lambda: has_reached(job, phase, method))
        phase_s = {"steps": 0.2 * STEPS, "checkpoint": 1.2}.get(phase, 6)
        time.sleep(phase_s * (seed + random.Random(f"{method} {phase} {seed}").random()) / 3)
        preempt(job, hosts)
    weight = resume(job, *arguments)
    print(f"the final weights are {weight:.2f}")
    if method in ("diloco", "downpour"):  # with the other methods, the result depends on message timing
        assert weight == pytest.approx(STEPS, abs=0.01)


@pytest.mark.nightly
def test_eager_messages_in_flight_do_not_delay_a_checkpoint(job):
    exchange = "exchange={method: gosgd, rho: auto, blocks: 32, compress: float16}"  # messages of 47 kB
    with on_slow_link(job, exchange) as hosts:
        until(lambda: len(completed_steps(job, 0)) > STEPS / 2)
        preempt(job, hosts)
    resume(job, exchange)


def test_a_signal_to_a_waiting_worker_interrupts_the_evaluation_of_its_peer(job):
    """Only one worker has a sample to evaluate, and the other waits in a collective."""
    (job / "job.yaml").write_text(JOB)
    (job / "preemptible").touch()
    with running(job, None, "exchange={method: persyn, tau: 4}", "run.eval_every=2", "run.eval_samples=1") as hosts:
        (evaluator,) = until(lambda: [int(path.name[-1]) for path in job.glob("evaluation-*")])
        preempt(job, hosts, signalled=[1 - evaluator])
    assert [load_file(path)["vector"][-1] for path in sorted(job.glob("run/checkpoints/*/step-*"))] == [2, 4]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["shard", "replicate"])
@pytest.mark.parametrize("method", ["persyn, tau: 50", "gosgd, rho: 0"], ids=["evaluation", "final average"])
def test_all_processes_of_a_worker_cancel_a_transfer_together(job, method, kind):
    arguments = "model={name: mlp, hidden: [10000]}", "optimizer={name: sgd, lr: 0.001}", f"train.{kind}=2"
    last_step = 2 if "persyn" in method else STEPS
    intervals = f"run.eval_every={last_step}", "run.log_every=1"
    with on_slow_link(job, *arguments, *intervals, f"exchange={{method: {method}}}") as hosts:
        until(lambda: all(len(read_lines(job / f"run/workers/{rank}/metrics.jsonl")) >= last_step for rank in range(2)))
        preempt(job, hosts, steps=[last_step, last_step])


@pytest.mark.parametrize("overlap_steps", [0, 100])
@pytest.mark.in_ci("0")
def test_a_job_warns_during_its_first_exchange_that_is_too_long_for_the_grace_period(job, overlap_steps):
    tau = overlap_steps or 3
    exchange = f"exchange={{method: persyn, tau: {tau}, overlap_steps: {overlap_steps}}}"
    with on_slow_link(job, exchange, "train.steps=1000", "run.grace_s=6") as hosts:
        until(lambda: "may leave no time for a checkpoint within run.grace_s = 6 s" in hosts.errors(0))
        assert len(completed_steps(job, 0)) <= tau
