"""The first part of `gosgd explain`: the recommended method, and the costs of the job on the cluster."""

import math
from typing import Any

from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.custom_code import custom_class
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.explain.cluster_view import estimate_costs, format_estimates
from gosgd.launch.experiments.explain.recommendation import (
    format_recommendation,
    recommend,
)
from gosgd.trainers.config import RunConfig


def predict(
    job: RunConfig,
    method: type[Exchange],
    exchange: MethodConfig | None,
    simulate: SimulateConfig,
    flat: FlatParameters | None,
    *,
    bandwidth: float | None,
    hosts: int | None,
    has_job: bool,
) -> dict[str, Any]:
    """Return the recommendation, if bandwidth and model size are known, and the costs on the cluster.

    Args:
        exchange: the options of the job's own method; None if the job leaves the method open.
        bandwidth: bytes per second of a link, if the command line gives it.
        hosts: the number of hosts, if the command line gives it.
        has_job: whether `job` is the user's, and not a placeholder for a model of which only the size is known.
    """
    link = advised_job = None
    bytes_per_s = bandwidth or simulate.bytes_per_s
    if math.isfinite(bytes_per_s) and (flat or simulate.model_bytes):
        link, advised_job = recommend(job, simulate, flat, bytes_per_s, has_data=has_job)
    custom = custom_class(method)
    cluster = estimate_costs(job, None if custom else exchange, simulate, flat)
    if advised_job is not None:
        assert advised_job.simulate is not None
        advised = estimate_costs(advised_job, None, advised_job.simulate, flat, advised_job.exchange)
        cluster["recommended"] = advised["recommended"]
        cluster["notes"] = list(dict.fromkeys(cluster["notes"] + advised["notes"]))
    if link and exchange and exchange.local_patterns():
        cluster["notes"].append(
            "warning: the recommendation omits exchange.local, which needs a method with local steps"
        )
    if custom:
        cluster["notes"].append(f"cannot predict this job: the class {custom.__name__} has no cost model")
    if hosts is not None and cluster["nodes"] != hosts:
        cluster["notes"].append(
            f"warning: {job.run.workers} workers fill only {cluster['nodes']} of {hosts} equal hosts; set"
            f" --workers to a multiple of {hosts}"
        )
    return {"link": link, "cluster": cluster}


def format_prediction(results: dict[str, Any]) -> str:
    link, cluster = results["link"], results["cluster"]
    return "\n".join([*(format_recommendation(link, cluster) if link else []), *format_estimates(cluster)]).lstrip()
