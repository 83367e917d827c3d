"""`gosgd analyze`: analyze the activations of a trained model's layers.

examples:
  gosgd analyze runs/digits
  gosgd analyze runs/digits --only scores,modes --layers 'features.*'

Analyses for --only:
  scores       VECA and EDM of each layer
  modes        distance between the two modes of each neuron, modes.png
  binary       accuracy with binary activations in one layer
  information  I(X;T) and I(T;Y) of each layer, information.png
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.argument_parser import add_option_with_default


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("run_dir", metavar="RUN_DIR", type=Path, help="run directory of a finished run")
    parser.add_argument(
        "--layers",
        metavar="PATTERNS",
        help="comma-separated layer names or glob patterns (default: all but the output layer)",
    )
    add_option_with_default(parser, "--samples", 2000, "N", "number of held-out samples to analyze")
    add_option_with_default(
        parser,
        "--steps",
        200,
        "N",
        "training steps for fine-tuning after binarization and for the mutual information estimators",
    )
    parser.add_argument(
        "--only",
        metavar="PARTS",
        help="comma-separated analyses to run: scores,modes,binary,information (default: all)",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def run(args: Namespace) -> int:
    from gosgd.launch.inspection import layer_analysis

    return layer_analysis.run(args)
