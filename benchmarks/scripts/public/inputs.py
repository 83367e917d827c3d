"""Writes the data and the untrained models that the public scripts read. `samples` is the size of an epoch."""

import json
import math
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from benchmarks.scripts.training import texts

CLASSES, IMAGE_SIZE, TOKENS, VOCABULARY = 8, 32, 32, 128
EPOCHS = 4
VAE = "stabilityai/sd-vae-ft-ema"
"""The name that DiT loads. A folder of this name takes precedence over the Hub."""


def images(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return noisy stripes with values from 0 to 1, and their classes, which determine direction and tint."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.arange(count) % CLASSES
    ramp = torch.linspace(0, 4 * math.pi, IMAGE_SIZE).expand(IMAGE_SIZE, IMAGE_SIZE)
    phases = 2 * math.pi * torch.rand(count, 1, 1, generator=generator)
    stripes = (torch.stack([ramp, ramp.T])[labels % 2] + phases).sin()
    tints = torch.eye(CLASSES // 2, 3)[labels // 2] + 0.3 * torch.randn(count, 3, generator=generator)
    noise = torch.randn(count, 3, IMAGE_SIZE, IMAGE_SIZE, generator=generator)
    return (0.4 + 0.2 * stripes[:, None] + 0.2 * tints[..., None, None] + 0.05 * noise).clamp(0, 1), labels


def write_images(folder: Path, samples: int) -> None:
    """Write images/train and images/validation, each with a folder for every class."""
    for split, count, seed in (("train", samples, 0), ("validation", 4 * CLASSES, 1)):
        for number, (image, label) in enumerate(zip(*images(count, seed), strict=True)):
            path = folder / "images" / split / str(int(label)) / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray((255 * image).round().byte().permute(1, 2, 0).numpy()).save(path)


def write_images_and_vae(folder: Path, samples: int) -> None:
    """Write the images and an untrained autoencoder that makes them eight times smaller."""
    from diffusers import AutoencoderKL  # type: ignore[import-not-found]

    write_images(folder, samples)
    blocks = {"down_block_types": 4 * ["DownEncoderBlock2D"], "up_block_types": 4 * ["UpDecoderBlock2D"]}
    AutoencoderKL(**blocks, block_out_channels=4 * [4], norm_num_groups=2).save_pretrained(folder / VAE)


def write_images_and_unet(folder: Path, samples: int) -> None:
    """Write the images and the configuration of a U-Net."""
    write_images(folder, samples)
    blocks = {"down_block_types": 2 * ["DownBlock2D"], "up_block_types": 2 * ["UpBlock2D"]}
    sizes = {"sample_size": 8, "block_out_channels": [8, 8], "layers_per_block": 1, "norm_num_groups": 2}
    (folder / "unet.json").write_text(json.dumps(blocks | sizes))


def write_bytes(folder: Path, samples: int) -> None:
    """Write the whole text as nanoGPT's data set `help`, which has no epochs."""
    data = folder / "data" / "help"
    data.mkdir(parents=True)
    for name, text in zip(("train.bin", "val.bin"), texts(), strict=True):
        np.array(list(text), dtype=np.uint16).tofile(data / name)
    (data / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": VOCABULARY}))


def write_blocks(folder: Path, samples: int) -> None:
    """Write a language model, and texts that fill one block each."""
    _write_language_model(folder / "untrained")
    _write_texts(folder / "train.json", samples * [TOKENS])
    _write_texts(folder / "validation.json", 32 * [TOKENS])


def write_unequal_texts(folder: Path, samples: int) -> None:
    """Write a language model, and texts of unequal lengths, so that a mean over samples is not one over tokens."""
    _write_language_model(folder / "untrained")
    (folder / "texts").mkdir()
    _write_texts(folder / "texts" / "train.json", torch.randint(TOKENS // 4, TOKENS, (samples,)).tolist())


def _write_texts(path: Path, lengths: list[int]) -> None:
    text = texts()[0].decode()
    starts = torch.randint(len(text) - TOKENS, (len(lengths),)).tolist()
    rows = [{"text": text[start : start + length]} for start, length in zip(starts, lengths, strict=True)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def _write_language_model(folder: Path) -> None:
    """Write a Llama of one layer, and a tokenizer whose tokens are the codes of ASCII."""
    import tokenizers
    import transformers

    library: Any = transformers
    characters = tokenizers.Tokenizer(tokenizers.models.BPE({chr(code): code for code in range(VOCABULARY)}, []))
    library.PreTrainedTokenizerFast(tokenizer_object=characters, pad_token="\0", eos_token="\2").save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    library.LlamaForCausalLM(library.LlamaConfig(vocab_size=VOCABULARY, **sizes)).save_pretrained(folder)
