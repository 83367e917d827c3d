"""`gosgd explain`: recommend a method for a cluster, and show a job's step time, traffic and mixing matrix.

examples:
  gosgd explain job.yaml --cluster cluster.yaml
  gosgd explain gpt2 --workers 4 --hosts 4 --bandwidth 200Mbit/s --step-time 1s
  gosgd explain --model-size 4GB --hosts 8 --bandwidth 1Gbit/s --step-time 2s
  gosgd explain job.yaml exchange.rho=0.02 --workers 64
  gosgd explain digits exchange='{method: matrix, schedule: base_graph}' --workers 6 --plot graph.png

With a bandwidth, it starts with a recommended method. That is a rule of thumb; `gosgd compare` trains the candidates.
"""

import functools
import json
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

from gosgd.launch.argument_parser import add_config_arguments
from gosgd.launch.cli import cluster_options
from gosgd.launch.errors import DONE, print_message
from gosgd.launch.output import check_plot_file
from gosgd.utils.errors import UserError


def add_arguments(parser: ArgumentParser) -> None:
    add_config_arguments(parser, required=False)
    cluster_options.add_cluster_options(parser)
    parser.add_argument(
        "--plot", type=Path, metavar="FILE.png", help="save a plot of the communication topology to this file"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: Namespace) -> int:
    """Print the recommendation and the predicted costs, and then the slower analysis of the job's mixing.

    Raises:
        UserError: the configuration is invalid, or a custom method declares no communication schedule.
    """
    from gosgd.launch.experiments.compare.real_model import plan_loop
    from gosgd.launch.experiments.explain.analysis import analyze, format_analysis
    from gosgd.launch.experiments.explain.answer import format_prediction, predict
    from gosgd.launch.experiments.explain.planned_model import PlannedModel, names_files, plan_model
    from gosgd.launch.jobs.load_config import exchange_options, locate_errors
    from gosgd.launch.jobs.prediction.placeholder_weights import trained_part

    if args.plot is not None:
        check_plot_file(args.plot)
    loaded, has_step_time, has_exchange, simulate, sources, cluster_file = cluster_options.load_job(args)
    job = loaded.config
    method, exchange = exchange_options(loaded)
    exchange = exchange.with_seed(job.seed)
    with locate_errors(loaded, "exchange"):
        warnings = exchange.warnings(job.run.workers) if has_exchange else []
    for warning in warnings:
        print_message(f"warning: {warning}")
    results: dict[str, Any] = {"workers": job.run.workers, "warnings": warnings, "cluster": None, "link": None}
    # Finding a loop's model runs the user's code and loads its data, which a given size saves. A cluster file has
    # the size, but not that of modules such as an EMA.
    runs_loop = job.loop is not None and (cluster_file is not None or not (simulate and simulate.model_bytes))
    planned_model = functools.cache(lambda: plan_loop(job) if runs_loop else plan_model(job))
    if not has_exchange and not (args.bandwidth or (simulate and simulate.bandwidth)):
        raise UserError(
            "got no exchange and no bandwidth, expected one of them; for a recommendation, add --hosts 8 --bandwidth"
            " 1Gbit/s --step-time 1s"
        )
    if simulate and sources:
        size_suffices = simulate.model_bytes and (args.config is None or names_files(job))
        model = PlannedModel() if size_suffices else planned_model()
        if args.bandwidth and not simulate.model_bytes and model.flat is None:
            raise UserError(f"--bandwidth needs the size of the weights; set --model-size, or fix this: {model.error}")
        if cluster_file is not None and model.flat is not None:
            own_bytes = trained_part(model.flat).vector.nbytes
            cluster_file.check_model(own_bytes)
            if simulate.model_bytes:  # the simulation needs the size of all exchanged tensors
                nbytes = round(simulate.model_bytes * model.flat.vector.nbytes / own_bytes)
                simulate = simulate.model_copy(update={"model_size": f"{nbytes}B"})
        with locate_errors(loaded, "simulate"):
            results |= predict(
                job,
                method,
                exchange if has_exchange else None,
                simulate,
                model.flat,
                bandwidth=args.bandwidth,
                hosts=args.hosts,
                has_job=args.config is not None,
            )
        if not has_step_time and results["cluster"]["ddp"]["step_s"] is not None:
            results["cluster"]["notes"].append(
                f"a step is assumed to compute for {cluster_options.DEFAULT_STEP_TIME_S:g} s; set --step-time"
            )
        if results["cluster"]["ddp"]["step_s"] is not None:
            results["cluster"] |= {"measured": sources.measured, "assumed": sources.assumed, "sources": sources.text}
        if not args.json:
            print(format_prediction(results), end="\n\n" if has_exchange else "\n", flush=True)
    if has_exchange:
        results |= analyze(loaded, method, exchange, simulate, planned_model(), args.plot)
    if args.json:
        print(json.dumps(results, indent=2))
    elif has_exchange:
        print(format_analysis(results, planned_model().error))
    return DONE
