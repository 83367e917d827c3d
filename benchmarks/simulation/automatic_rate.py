"""Compare `rho: auto` under torchrun on hosts with slow links with its simulation, and with plain TCP.

Each host is a network namespace with one worker, which sleeps for the simulation's random step times. The links use
CUBIC. Needs root, `ip` and `tc`.
"""

import contextlib
import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

from benchmarks.common import command_line, network_namespaces, report
from benchmarks.common.train_command import ROOT, Settings, lines
from benchmarks.simulation.fidelity import MBITS_PER_S, SIMULATE, job
from benchmarks.simulation.jobs import FORK, train
from gosgd.gossip.communication.membership.shm_directory import root

_WIDTH = 1220
"""Gives 1.6M parameters, which take eight steps on the default link. The model grows with the bandwidth."""
_TCP_PORT = 29400


@contextlib.contextmanager
def slow_links(hosts: int, mbits: float, round_trip_ms: float) -> Iterator[network_namespaces.Network]:
    with network_namespaces.network(hosts) as network:
        for host in range(hosts):
            network.use_cubic(host)
            network.limit(host, mbits, queue_ms=100, also_received=True)
            if round_trip_ms:
                network.emulate(host, round_trip_ms / 2e3, 0, 0)
        yield network


def _send_zeros(address: str) -> None:
    while True:
        with contextlib.suppress(OSError), socket.create_connection((address, _TCP_PORT)) as connection:
            while True:
                connection.sendall(bytes(1 << 20))
        time.sleep(0.1)


def _stream(namespace: str, next_address: str, seconds: float) -> float:
    """Send to the next host, and return the Mbit/s that arrive from the previous one after as long a warm-up."""
    network_namespaces.move_to(namespace)
    threading.Thread(target=_send_zeros, args=(next_address,), daemon=True).start()
    with socket.create_server(("", _TCP_PORT)) as server, server.accept()[0] as connection:
        for _ in ("warm-up", "measurement"):
            start_time, nbytes = time.monotonic(), 0
            while (elapsed_s := time.monotonic() - start_time) < seconds:
                nbytes += len(connection.recv(1 << 20))
    return 8e-6 * nbytes / elapsed_s


def plain_tcp(hosts: int, mbits: float, round_trip_ms: float, seconds: float) -> float:
    """Return the mean Mbit/s of one TCP stream from each host to the next."""
    with slow_links(hosts, mbits, round_trip_ms) as network, FORK.Pool(hosts) as pool:
        streams = [(network.names[host - 1], network.addresses[host], seconds) for host in range(hosts)]
        return fmean(pool.starmap(_stream, streams, chunksize=1))


def under_torchrun(
    settings: Settings, folder: Path, checkout: Path, mbits: float = MBITS_PER_S, round_trip_ms: float = 0
) -> None:
    """Train with the gosgd in `checkout`, with one torchrun per host."""
    hosts = settings["run"]["workers"]
    config, log = folder.with_suffix(".yaml"), folder.with_suffix(".log")
    config.write_text(json.dumps(settings))
    environment = os.environ | {"GOSGD_SECRET": secrets.token_hex(32), "UCX_TLS": "tcp", "UCX_NET_DEVICES": "eth0"}
    # An earlier checkout lacks the optimizer.
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.getenv("PYTHONPATH"), str(Path(__file__).parent)]))
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(slow_links(hosts, mbits, round_trip_ms))
        output = stack.enter_context(log.open("w"))
        processes = []
        for host in range(hosts):
            memory = stack.enter_context(tempfile.TemporaryDirectory(dir=root()))
            command = [*network.inside(host), sys.executable, "-m", "torch.distributed.run", f"--nnodes={hosts}"]
            command += [f"--node-rank={host}", f"--master-addr={network.addresses[0]}"]
            command += ["-m", "gosgd", "train", str(config), f"run.dir={folder}", "run.tensorboard=false"]
            process = subprocess.Popen(
                command, cwd=checkout, env=environment | {"GOSGD_SHM_DIR": memory}, stdout=output, stderr=output
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        if any(process.wait() for process in processes):
            raise RuntimeError(f"torchrun has failed:\n{log.read_text()[-3000:]}")


def measurements(folder: Path) -> dict[str, float]:
    """Return the workers' means over the last three quarters of a run that logged every step."""
    steps = sent_bytes = seconds = 0
    records = []
    for path in folder.glob("workers/*/metrics.jsonl"):
        logged = [line for line in lines(path) if "exchange" in line]
        logged = logged[len(logged) // 4 : -1]
        steps += logged[-1]["step"] - logged[0]["step"]
        sent_bytes += logged[-1]["exchange"]["sent_bytes"] - logged[0]["exchange"]["sent_bytes"]
        clock = "simulated_seconds" if "simulated_seconds" in logged[0] else "time"
        seconds += logged[-1][clock] - logged[0][clock]
        records += [line["exchange"] for line in logged]
    return {
        "Mbit/s": 8e-6 * sent_bytes / seconds,
        "MB per step": sent_bytes / steps / 1e6,
        "staleness": fmean(record["staleness_mean"] for record in records if record["staleness_mean"] is not None),
        "lr factor": fmean(record["lr_factor"] for record in records),
    }


def main(arguments: list[str] | None = None) -> None:
    command = command_line.parser("simulation.automatic_rate", __doc__)
    command.add_argument("--hosts", type=command_line.whole(2), default=4, help="each with one worker")
    command.add_argument("--steps", type=command_line.COUNT, default=200, help="local steps of each worker")
    command.add_argument("--mbits", type=command_line.COUNT, default=MBITS_PER_S, help="bandwidth of each host")
    command.add_argument("--round-trip", type=command_line.whole(0), default=0, metavar="MS", help="between two hosts")
    command.add_argument("--before", type=Path, metavar="DIR", help="checkout of another version to run as well")
    args, machine = command_line.begin(command, arguments, hosts=2, steps=16)
    if reason := network_namespaces.why_none():
        command.error(reason)
    settings = job({"method": "gosgd", "rho": "auto"}, args.hosts, args.steps)
    settings["model"]["hidden"] = [round(_WIDTH * (args.mbits / MBITS_PER_S) ** 0.5)] * 2
    link = {"bandwidth": f"{args.mbits}Mbit/s", "latency": f"{args.round_trip / 2}ms"}
    paced = settings["optimizer"] | {"name": "exact_steps:ExactStepSGD", "workers": args.hosts}
    checkouts = {"real": ROOT} | ({"before": args.before} if args.before else {})
    with tempfile.TemporaryDirectory() as folder:
        train(settings | {"simulate": SIMULATE | link}, Path(folder, "simulated"))
        for name, checkout in checkouts.items():
            under_torchrun(settings | {"optimizer": paced}, Path(folder, name), checkout, args.mbits, args.round_trip)
        results = {name: measurements(Path(folder, name)) for name in ("simulated", *checkouts)}
    rows = [[name, *(f"{value:.3f}" for value in values.values())] for name, values in results.items()]
    print(report.table(["run", *results["real"]], rows))
    results["plain TCP"] = {
        "Mbit/s": plain_tcp(args.hosts, args.mbits, args.round_trip, seconds=1 if args.quick else 12)
    }
    print(f"plain TCP: {results['plain TCP']['Mbit/s']:.3f} Mbit/s")
    report.finish(args, machine, results)


if __name__ == "__main__":
    report.run(main)
