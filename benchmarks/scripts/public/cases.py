"""The public scripts: their commits, every replacement in their code, and their commands."""

import importlib.util
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.scripts.public import inputs, losses
from benchmarks.scripts.public.inputs import CLASSES, EPOCHS, IMAGE_SIZE, TOKENS
from benchmarks.scripts.public.source import Source

BATCH = 16


@dataclass(frozen=True)
class Case:
    """A script and what it needs.

    Attributes:
        source: None for a script of an installed package.
        arguments: the script and its arguments, in which `{steps}` stands for the steps of the job.
        module: the class of modules that sleeps, see slow_worker/sitecustomize.py.
        inputs: writes the data, given the folder and the samples of an epoch.
        loss: evaluates the model that a job has saved in its folder.
        samples_of_step: on one of two equal workers.
        fixed_steps: the steps of a script that has no option for them.
    """

    source: Source | None
    arguments: str
    module: str
    inputs: Callable[[Path, int], None] | None
    loss: Callable[[Path], float]
    seed_option: str | None = "--seed"
    samples_of_step: int = BATCH
    fixed_steps: int | None = None

    def write_inputs(self, folder: Path, steps: int) -> None:
        """Write the data for so many steps of two workers."""
        if self.inputs is not None:
            self.inputs(folder, 2 * self.samples_of_step * steps // EPOCHS)

    def command(self, steps: int) -> list[str]:
        """Return the words that follow the launcher."""
        script, *arguments = self.arguments.format(steps=steps).split()
        if self.source is None:
            package, _, path = script.partition("/")
            found = importlib.util.find_spec(package)
            if found is None or found.origin is None:
                raise ModuleNotFoundError(f"expected the package {package}, which has the script {script}")
            script = str(Path(found.origin).parent / path)
        return [script, *arguments]


_NANOGPT = Case(
    Source(
        "karpathy/nanoGPT",
        "3adf61e154c3fe3fca428ad6bc3818b27a3b8291",
        {"train.py": {}, "model.py": {}, "configurator.py": {}},
    ),
    "train.py --dtype=float32 --compile=False --dataset=help --n_layer=1 --n_head=2"
    f" --n_embd=64 --block_size={TOKENS} --batch_size={BATCH} --gradient_accumulation_steps=2 --learning_rate=0.003"
    " --min_lr=0.001 --warmup_iters=3 --max_iters={steps} --lr_decay_iters={steps} --eval_interval={steps}"
    " --eval_iters=1",
    "Block",
    inputs.write_bytes,
    losses.nanogpt,
    seed_option=None,
)

_TIMM = Case(
    Source("huggingface/pytorch-image-models", "8ef73809f622e0031bd7f4940265734aef8b9978", {"train.py": {}}),
    f"train.py --data-dir=images --model=vit_tiny_patch16_224 --num-classes={CLASSES}"
    f" --model-kwargs {' '.join(f'{name}={value}' for name, value in losses.VIT.items())} --img-size={IMAGE_SIZE}"
    f" --batch-size={BATCH} --epochs={EPOCHS} --mixup=0.2 --scale 0.8 1 --color-jitter=0 --opt=adamw --lr=0.003"
    " --warmup-epochs=0 --workers=1 --output=out --experiment=tiny",
    "PatchEmbed",
    inputs.write_images,
    losses.timm,
)


def _mae_source(width: int, depth: int) -> Source:
    return Source(
        "facebookresearch/mae",
        "efb2a8062c206524e35e47d04501ed4f544c0ae8",
        {
            # The code is from 2022. The replacements serve today's timm, torch and NumPy.
            "main_pretrain.py": {
                r"assert timm\..*": "",
                r"timm\.optim\.optim_factory": "timm.optim",
                "add_weight_decay": "param_groups_weight_decay",
            },
            "engine_pretrain.py": {},
            "util/misc.py": {r"torch\._six": "torch"},
            "util/pos_embed.py": {r"np\.float\b": "float"},
            "util/lr_sched.py": {},
            "models_mae.py": {
                "qk_scale=None, ": "",
                # The sizes of the model have no options.
                "img_size=224": f"img_size={IMAGE_SIZE}",
                "patch_size=16": "patch_size=8",
                r"embed_dim=\d+": f"embed_dim={width}",
                r"depth=\d+": f"depth={depth}",
                r"num_heads=\d+": "num_heads=2",
            },
        },
    )


_MAE = Case(
    _mae_source(width=32, depth=1),
    f"main_pretrain.py --data_path=images --model=mae_vit_base_patch16 --input_size={IMAGE_SIZE}"
    f" --batch_size={BATCH} --epochs={EPOCHS} --warmup_epochs=0 --lr=0.005 --num_workers=0 --output_dir=out"
    " --log_dir=out",
    "PatchEmbed",
    inputs.write_images,
    losses.mae,
)

_DIT = Case(
    Source(
        "facebookresearch/DiT",
        "ed81ce2229091fd4ecc9a223645f95cf379d582b",
        {
            "train.py": {
                # The size of the images and the learning rate, with which so few steps would learn nothing.
                r"choices=\[256, 512\], ": "",
                "lr=1e-4": "lr=3e-3",
            },
            "models.py": {r"depth=\d+": "depth=1", r"hidden_size=\d+": "hidden_size=48"},
        }
        | {f"diffusion/{name}.py": {} for name in ("__init__", "diffusion_utils", "gaussian_diffusion", "respace")},
    ),
    f"train.py --data-path=images/train --model=DiT-S/2 --image-size={IMAGE_SIZE} --num-classes={CLASSES}"
    f" --global-batch-size={2 * BATCH} --epochs={EPOCHS} --num-workers=0 --log-every=10 --ckpt-every={{steps}}",
    "PatchEmbed",
    inputs.write_images_and_vae,
    losses.dit,
    seed_option="--global-seed",
)

_UNCONDITIONAL = "examples/unconditional_image_generation/train_unconditional.py"
_DIFFUSERS = Case(
    Source(
        "huggingface/diffusers",
        "d035dcd7cc7c88e0a154609b62887d50bba9fdc2",
        {
            # The script sets no seed, so that no two jobs would begin with the same weights.
            _UNCONDITIONAL: {
                r"(?m)^(?=    parser.add_argument\(.--local_rank)": '    parser.add_argument("--seed", type=int)\n',
                r"(?m)^(?=    logging.basicConfig)": "    accelerate.utils.set_seed(args.seed, device_specific=True)\n",
            }
        },
    ),
    f"{_UNCONDITIONAL} --train_data_dir=images/train --model_config_name_or_path=unet.json --resolution=8"
    f" --train_batch_size={BATCH} --num_epochs={EPOCHS} --learning_rate=0.005 --lr_warmup_steps=0 --eval_batch_size=1"
    " --ddpm_num_inference_steps=2 --output_dir=out",
    "TimestepEmbedding",
    inputs.write_images_and_unet,
    losses.unconditional_diffusion,
)

_NO_TRAINER = "examples/pytorch/language-modeling/run_clm_no_trainer.py"
_CLM = Case(
    Source(
        "huggingface/transformers",
        "31839d741a30d7fe5daf982d9f2d9cc549ec6181",
        {_NO_TRAINER: {r"\.TPU\b": ".XLA"}},  # Accelerate has renamed it
    ),
    f"{_NO_TRAINER} --model_name_or_path=untrained --train_file=train.json --validation_file=validation.json"
    f" --block_size={TOKENS} --per_device_train_batch_size={BATCH} --num_train_epochs={EPOCHS} --learning_rate=0.005"
    " --output_dir=out",
    "Embedding",
    inputs.write_blocks,
    losses.causal_language_model,
)

_SFT = Case(
    None,
    "trl/scripts/sft.py --model_name_or_path=untrained --dataset_name=texts --bf16=False --dtype=float32"
    f" --per_device_train_batch_size={BATCH // 4} --gradient_accumulation_steps=4 --num_train_epochs={EPOCHS}"
    " --learning_rate=0.005 --gradient_checkpointing=False --report_to=none --output_dir=out",
    "Embedding",
    inputs.write_unequal_texts,
    losses.causal_language_model,
)

_FSDP = Case(
    Source(
        "pytorch/examples",
        "77f55b912142e11fcfdf5b530231fb9c52f181e8",
        {
            "distributed/FSDP2/example.py": {
                # It runs on CPUs, because the stand-in for CUDA lacks the random numbers of sharded tensors.
                r"if not verify_min_gpu_count.*": "if False:",
                ", device_id=device": "",
                # The example leaves the memory of its layers uninitialized, which gives NaN here.
                r"model\.reset_parameters\(\)": "[part.reset_parameters() for part in (model, *model.layers)]",
            }
        }
        | {f"distributed/FSDP2/{name}.py": {} for name in ("checkpoint", "model", "utils")},
    ),
    "distributed/FSDP2/example.py",
    "FSDPTransformer",
    None,
    losses.fsdp,
    seed_option=None,
    samples_of_step=32,
    fixed_steps=10,
)

CASES = {
    "nanogpt": _NANOGPT,
    "timm": _TIMM,
    "mae": _MAE,
    "dit": _DIT,
    "diffusers": _DIFFUSERS,
    "run_clm_no_trainer": _CLM,
    "sft": _SFT,
    "fsdp": _FSDP,
    # Larger models, whose time is that of their computation.
    "nanogpt-wide": replace(_NANOGPT, arguments=f"{_NANOGPT.arguments} --n_layer=4 --n_head=4 --n_embd=384"),
    "mae-wide": replace(_MAE, source=_mae_source(width=128, depth=2)),
}
