"""A job through WireGuard whose hosts come and go, with the bytes that pass inside and outside of the tunnel.

The job begins on host A. B and C join, C leaves and returns, and A is killed. The same job on A alone gives the
accuracy to compare with. Outside of the tunnel only address resolution should remain, far less than one message.
"""

from typing import Any

from benchmarks.common import command_line, network_namespaces, report, wireguard
from benchmarks.common.joining_hosts import joinable_job, settings
from benchmarks.common.network_namespaces import Network
from benchmarks.common.train_command import Settings, lines
from gosgd.trainers.checkpoints.final_model import WEIGHTS_FILE
from gosgd.utils.errors import UserError

_HIDDEN = [256, 256]
_STEPS_PER_EVENT = 20


def undisturbed(net: Network, job: Settings) -> dict[str, Any]:
    """Return the summary of the job on the first host alone. It is the same job, but its steps do not sleep."""
    with joinable_job(net) as hosts:
        return hosts.listen(job | {"optimizer": job["optimizer"] | {"sleep_s": 0.0}}, workers=1).wait()


def disturbed(net: Network, job: Settings) -> dict[str, Any]:
    """Run the scenario through a tunnel, and return what the remaining hosts end with."""
    with wireguard.tunnel(net) as tunnel, joinable_job(net, tunnel.addresses[0]) as hosts:
        first = hosts.listen(job, workers=1)
        first.wait_until(first.steps)
        second = hosts.join(1)
        third = hosts.join(2)
        third.wait_until(lambda: min(second.steps(), third.steps()) >= _STEPS_PER_EVENT)
        third.leave()
        returned = hosts.join(2)
        returned.wait_until(lambda: returned.steps() >= _STEPS_PER_EVENT)
        first.kill()
        remaining = {"B": second, "C": returned}
        summaries = {name: host.wait() for name, host in remaining.items()}
        models = {(host.directory.final / WEIGHTS_FILE).read_bytes() for host in remaining.values()}
        return {
            "summaries": summaries,
            "ledgers": {name: lines(host.directory.metrics)[-1]["ledger"] for name, host in remaining.items()},
            "same_model": len(models) == 1,
            "model_bytes": max(map(len, models)),
            "steps_made": sum(host.steps() for host in (first, second, third, returned)),
            "sent_bytes": {name: tunnel.sent_bytes(host) for host, name in enumerate("ABC")},
        }


def show(results: dict[str, Any]) -> None:
    """Print the tables."""
    alone = results["undisturbed"]
    rows = [["undisturbed", f"{alone['accuracy']:.4f}", str(alone["steps_total"]), "", ""]]
    for name, summary in results["summaries"].items():
        ledger = results["ledgers"][name]
        figures = [f"{summary['accuracy']:.4f}", str(summary["steps_total"]), f"{ledger['lost']:.3f}"]
        rows.append([f"host {name}", *figures, str(ledger["balanced"])])
    print(report.table(["", "accuracy", "steps counted", "mass lost", "ledger balances"], rows))
    print(f"steps made: {results['steps_made']}; B and C have the same model: {results['same_model']}")
    rows = [[name, f"{sent['in_tunnel']:,}", f"{sent['outside']:,}"] for name, sent in results["sent_bytes"].items()]
    print(report.table(["host", "bytes sent in the tunnel", "outside"], rows))
    print(f"one copy of the weights: {results['model_bytes']:,} bytes")


def main(arguments: list[str] | None = None) -> None:
    """Run the benchmark and report its results."""
    parser = command_line.parser("faults.tunnel", __doc__)
    parser.add_argument("--steps", type=command_line.COUNT, default=2500, help="steps of all workers together")
    parser.add_argument("--step-s", type=command_line.above_zero, default=0.06, help="duration of a step")
    given, found = command_line.begin(parser, arguments, steps=1200, step_s=0.1)
    with command_line.mistakes(parser):
        if reason := network_namespaces.why_none() or wireguard.why_none():
            raise UserError(reason)
    job = settings(_HIDDEN, given.steps, given.step_s, rho=0.5)
    job["optimizer"]["schedule"] = {"name": "cosine"}
    with network_namespaces.network(3) as net:
        results = disturbed(net, job) | {"undisturbed": undisturbed(net, job)}
    show(results)
    report.finish(given, found, results)


if __name__ == "__main__":
    report.run(main)
