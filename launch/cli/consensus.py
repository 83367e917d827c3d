"""`gosgd consensus`: compare the consensus error of methods and topologies.

examples:
  gosgd consensus --plot consensus.png
  gosgd consensus --methods gosgd,easgd,none --rhos 0.02 --clock tick --steps 20000
  gosgd consensus --rhos 0.1 --real --json -
  gosgd consensus --methods gosgd,gosgd_uniform --slow 5
  gosgd consensus --methods gosgd,ring,one_peer_exponential --rhos 0.1
  gosgd consensus --methods ring,one_peer_exponential --workers 16 --hosts 4
  gosgd consensus --methods ring --rhos 1 --option rule=gosgd:ChocoSign
"""

from argparse import ArgumentParser, Namespace

from gosgd.launch.argument_parser import add_option_with_default


def add_arguments(parser: ArgumentParser) -> None:
    method_examples = "gosgd, gosgd_uniform, gosgd_adaptive, easgd_async, p2p, pairwise or package.module:Class"
    topology_examples = "a graph such as ring, a .npy or .csv file, an edge list, or package.module:function"
    add_option_with_default(
        parser,
        "--methods",
        "gosgd,persyn",
        "NAMES",
        f"comma-separated methods to compare, such as {method_examples}, or topologies: {topology_examples}",
    )
    parser.add_argument(
        "--option",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="keyword argument to pass to the topology functions in --methods; use rule=module:Class to select an"
        " update rule, or overlap_steps=N, blocks=N or compress=NAME for the exchange; schedule=NAME sets the graph of"
        " p2p; repeat an option to compare its values",
    )
    add_option_with_default(
        parser,
        "--rhos",
        "0.01,0.1,0.4",
        "RATES",
        "comma-separated communication rates (exchanges per worker and step), or auto",
    )
    add_option_with_default(parser, "--workers", 8, "M", "number of workers")
    parser.add_argument(
        "--hosts", type=int, metavar="N", help="also count the messages between N hosts of consecutive workers"
    )
    add_option_with_default(parser, "--dim", 1000, "D", "number of model parameters per worker")
    add_option_with_default(parser, "--steps", 1000, "N", "number of rounds or ticks to simulate, depending on --clock")
    clock_help = "round: all workers update in each step; tick: one random worker does"
    add_option_with_default(parser, "--clock", "round", None, clock_help, choices=["round", "tick"])
    delivery_help = "whether messages are merged immediately or at the next step"
    add_option_with_default(parser, "--delivery", "instant", None, delivery_help, choices=["instant", "queued"])
    add_option_with_default(parser, "--variance", 1.0, "V", "variance of the random local updates")
    parser.add_argument("--alpha", type=float, metavar="A", help="EASGD moving rate (default: 0.9 / number of workers)")
    add_option_with_default(
        parser, "--slow", 1, "N", "make worker 1 a straggler that is N times slower than the others"
    )
    add_option_with_default(parser, "--repeats", 20, "R", "number of independent simulations to average")
    add_option_with_default(parser, "--seed", 0, "S", "random seed")
    parser.add_argument(
        "--real", action="store_true", help="also run each method with real worker processes, to check the simulation"
    )
    parser.add_argument("--plot", metavar="FILE.png", help="save a plot of the consensus error to this file")
    parser.add_argument(
        "--json", metavar="FILE|-", help="write all results to this JSON file; use - for standard output"
    )


def run(args: Namespace) -> int:
    from gosgd.launch.experiments.consensus import study

    return study.run(args)
