"""The messages, bytes and consensus errors that `gosgd explain` lists for other methods match NumPy references."""

import json

import numpy as np
import pytest
import yaml

from gosgd.launch.cli.main import main

M, COORDINATES, STEPS = 4, 1000, 600
NUMEL = 64 * 16 + 16 + 16 * 10 + 16  # the last bias is padded
ALPHA = 0.9 / M


def averaging(tau):
    def exchange(step, weights, center):
        if step % tau == 0:
            weights[:] = weights.mean(0)

    return exchange


def easgd(tau, groups):
    def exchange(step, weights, center):
        for ranks in groups if step % tau == 0 else ():
            pulls = ALPHA * (weights[ranks] - center)
            weights[ranks] -= pulls
            center += pulls.sum(0)

    return exchange


def async_diloco(period):
    def exchange(step, weights, center):
        for rank in range(M):
            if (step + rank * period // M) % period == 0:
                update = (weights[rank] - center) / M
                weights[rank] = center
                weights += update
                center += update

    return exchange


def gosgd(rho, peers):
    """Return a NumPy GoSGD exchange in which each coordinate is an independent run with its own masses and peers."""
    generator = np.random.default_rng(1)
    masses, credits = np.full((M, COORDINATES), 1 / M), generator.random((M, COORDINATES))
    pushes = np.zeros((M, COORDINATES), int)

    def exchange(step, weights, center):
        credits[:] += rho * M * masses
        sends = generator.random(masses.shape) < rho if peers == "uniform" else credits >= 1
        credits[:] = np.minimum(credits - sends, 1)
        for sender in generator.permutation(M):
            (jobs,) = sends[sender].nonzero()
            distances = generator.integers(1, M, len(jobs)) if peers == "uniform" else 2 ** (pushes[sender, jobs] % 2)
            source, target = (sender, jobs), ((sender + distances) % M, jobs)
            pushes[source] += 1
            masses[source] /= 2
            masses[target] += masses[source]
            weights[target] += masses[source] / masses[target] * (weights[source] - weights[target])

    return exchange


def mean_error(exchange):
    generator, weights, center = np.random.default_rng(0), np.zeros((M, COORDINATES)), np.zeros(COORDINATES)
    errors = []
    for step in range(1, STEPS + 1):
        weights += generator.standard_normal(weights.shape)
        exchange(step, weights, center)
        errors.append(M * weights.var(0).mean())
    return np.mean(errors[STEPS // 3 :])


def messages_and_error(options):
    """Return the expected messages per step and consensus error for the options in a row of the output."""
    all_reduce = 2 * (M - 1) / M
    match options:
        case {"method": "fully_sync" | "balanced_sync"}:
            return all_reduce, 0
        case {"method": "persyn", "rho": rho}:
            return all_reduce * rho, mean_error(averaging(1 / rho))
        case {"method": "downpour", "n_fetch": n_fetch, "n_push": n_push}:
            # The workers have taken 1 to n_fetch local steps since they all fetched the same weights.
            return 1 / n_fetch + 1 / n_push, (M - 1) * (n_fetch + 1) / 2
        case {"method": "easgd", "tau": tau, "mode": "sync"}:
            return all_reduce / tau, mean_error(easgd(tau, [list(range(M))]))
        case {"method": "easgd", "tau": tau, "mode": "async"}:
            return 2 / tau, mean_error(easgd(tau, [[rank] for rank in range(M)]))
        case {"method": "async_diloco", "period": period}:
            return (M - 1) / period, mean_error(async_diloco(period))
        case {"method": "gosgd", "rho": rho, "peers": peers}:
            return rho, None if peers == "adaptive" else mean_error(gosgd(rho, peers))
    raise AssertionError(f"no formula for {options}")


@pytest.mark.slow
def test_the_numbers_of_every_alternative(job, capsys):
    overrides = "exchange={method: persyn, tau: 4}", "model={name: mlp, hidden: [16]}", f"run.workers={M}"
    assert main(["explain", "small.yaml", *overrides, "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["others"]
    assert len(rows) == 11
    for row in rows:
        options = yaml.safe_load(f"{{{row['exchange']}}}")
        messages, error = messages_and_error(options)
        # A packet has a header, one sign per weight, and 16-bit scales for two groups of 512 and three of 64.
        nbytes = 8 + NUMEL / 8 + 2 * 5 if options["method"] == "async_diloco" else 4 * NUMEL
        assert [row["messages"], row["bytes"]] == pytest.approx([messages, messages * nbytes]), row
        if error is not None:
            assert row["error"] == pytest.approx(error, abs=0.015 * error + 3 * (row["sem"] or 0)), row
