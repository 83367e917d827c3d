"""Evaluates the model that a public script has saved in a folder, on held-out data and with fixed random numbers."""

import importlib
import sys
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, interpolate, mse_loss

from benchmarks.scripts.public.inputs import CLASSES, EPOCHS, IMAGE_SIZE, TOKENS, VAE, images
from benchmarks.scripts.training import texts

VIT = {"img_size": IMAGE_SIZE, "patch_size": 8, "embed_dim": 32, "depth": 1, "num_heads": 2}
_SAMPLES = 512


def _imported(folder: Path, name: str) -> Any:
    """Import a module of a script, and forget it, because several scripts have a module `model`."""
    known = set(sys.modules)
    sys.path.insert(0, str(folder))
    try:
        return importlib.import_module(name)
    finally:
        sys.path.remove(str(folder))
        for added in set(sys.modules) - known:
            if any(folder.glob(added.split(".")[0] + ".py")) or (folder / added.split(".")[0]).is_dir():
                del sys.modules[added]


def _saved(folder: Path, pattern: str) -> Any:
    """Load the last of the matching checkpoints. A restarted script may number its folder anew."""
    return torch.load(max(folder.glob(pattern)), map_location="cpu", weights_only=False)


def _tokens() -> Tensor:
    return torch.tensor(list(texts()[1][: _SAMPLES * TOKENS])).view(_SAMPLES, TOKENS)


def _images() -> tuple[Tensor, Tensor]:
    """Return held-out images with values from -1 to 1 and their classes, and fix the random numbers that follow."""
    torch.manual_seed(0)
    pixels, labels = images(_SAMPLES, seed=2)
    return 2 * pixels - 1, labels


@torch.no_grad()
def nanogpt(folder: Path) -> float:
    """Return the cross entropy of the next byte."""
    code, saved, tokens = _imported(folder, "model"), _saved(folder, "out/ckpt.pt"), _tokens()
    model = code.GPT(code.GPTConfig(**saved["model_args"])).eval()
    model.load_state_dict(saved["model"])
    return float(model(tokens[:, :-1], tokens[:, 1:].contiguous())[1])


@torch.no_grad()
def causal_language_model(folder: Path) -> float:
    """Return the cross entropy of the next byte."""
    from transformers import AutoModelForCausalLM  # type: ignore[attr-defined]

    model: Any = AutoModelForCausalLM.from_pretrained(folder / "out")
    return float(model(_tokens(), labels=_tokens()).loss)


@torch.no_grad()
def timm(folder: Path) -> float:
    """Return the cross entropy of the classes."""
    from timm import create_model

    model = create_model("vit_tiny_patch16_224", num_classes=CLASSES, **VIT).eval()
    model.load_state_dict(_saved(folder, "out/*/last.pth.tar")["state_dict"])
    pixels, labels = _images()
    return float(cross_entropy(model(pixels), labels))


@torch.no_grad()
def mae(folder: Path) -> float:
    """Return the squared error of the masked patches."""
    from timm.data import IMAGENET_DEFAULT_MEAN, IMAGENET_DEFAULT_STD

    model = _imported(folder, "models_mae").mae_vit_base_patch16().eval()
    model.load_state_dict(_saved(folder, f"out/checkpoint-{EPOCHS - 1}.pth")["model"])
    mean, deviation = (torch.tensor(one).view(3, 1, 1) for one in (IMAGENET_DEFAULT_MEAN, IMAGENET_DEFAULT_STD))
    return float(model(((_images()[0] + 1) / 2 - mean) / deviation)[0])


@torch.no_grad()
def dit(folder: Path) -> float:
    """Return the squared error of the predicted noise."""
    from diffusers import AutoencoderKL  # type: ignore[import-not-found]

    model = _imported(folder, "models").DiT_S_2(input_size=IMAGE_SIZE // 8, num_classes=CLASSES).eval()
    model.load_state_dict(_saved(folder, "results/*/checkpoints/*.pt")["model"])
    diffusion, vae = _imported(folder, "diffusion").create_diffusion(""), AutoencoderKL.from_pretrained(folder / VAE)
    pixels, labels = _images()
    latents = vae.encode(pixels).latent_dist.sample() * vae.config.scaling_factor
    times = torch.randint(diffusion.num_timesteps, (_SAMPLES,))
    return float(diffusion.training_losses(model, latents, times, {"y": labels})["mse"].mean())


@torch.no_grad()
def unconditional_diffusion(folder: Path) -> float:
    """Return the squared error of the predicted noise."""
    from diffusers import DDPMScheduler, UNet2DModel

    model = UNet2DModel.from_pretrained(folder / "out" / "unet")
    scheduler = DDPMScheduler.from_pretrained(folder / "out" / "scheduler")
    pixels = interpolate(_images()[0], model.config.sample_size, mode="bilinear", antialias=True)
    noise, times = torch.randn_like(pixels), torch.randint(len(scheduler), (_SAMPLES,))
    return float(mse_loss(model(scheduler.add_noise(pixels, noise, times), times).sample, noise))


@torch.no_grad()
def fsdp(folder: Path) -> float:
    """Return the mean output for random tokens, which is what that example minimizes."""
    code = _imported(folder / "distributed" / "FSDP2", "model")
    model = code.Transformer(code.ModelArgs(n_layers=10, n_heads=4, vocab_size=1024, max_seq_len=64, dropout_p=0))
    model.load_state_dict(_saved(folder, "checkpoints/*/*/model_state_dict.pt"))
    return float(model.eval()(torch.randint(1024, (32, 64), generator=torch.Generator().manual_seed(0))).mean())
