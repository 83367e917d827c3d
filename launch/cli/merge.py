"""`gosgd merge`: merge a LoRA adapter into its base model.

examples:
  gosgd merge runs/finetune merged
  gosgd merge runs/finetune/final merged --dtype bfloat16
"""

from argparse import ArgumentParser, Namespace
from pathlib import Path

from gosgd.launch.argument_parser import add_option_with_default, add_trust_remote_code
from gosgd.launch.errors import DONE


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "adapter",
        metavar="DIR",
        type=Path,
        help="run directory of a LoRA fine-tuning run, or the directory of a LoRA adapter",
    )
    parser.add_argument("output", metavar="OUTPUT", type=Path, help="new folder for the model and its tokenizer")
    add_option_with_default(
        parser,
        "--dtype",
        "float32",
        None,
        "dtype of the merged weights; bfloat16 halves the memory, but small updates are lost to rounding",
        choices=["float32", "bfloat16"],
    )
    add_trust_remote_code(parser)


def run(args: Namespace) -> int:
    """Merge the LoRA adapter into its base model's weights, and save the result with the tokenizer.

    Raises:
        UserError: no adapter is found, the base model cannot be loaded, or the output directory already exists.
    """
    from gosgd.trainers.evaluation.merged_model import save_merged_model
    from gosgd.trainers.evaluation.text_model import ModelFolder

    save_merged_model(ModelFolder(args.adapter, args.trust_remote_code), args.output, args.dtype)
    print(f"{args.output}: the merged model in {args.dtype}, with its tokenizer")
    return DONE
