"""Widely used architectures of transformers and diffusers at tiny sizes, without dropout, and batches for them."""

import functools
import importlib
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import transformers
from torch import nn

ROWS, _TOKENS, _VOCABULARY, _WIDTH = 12, 16, 64, 32
Options = dict[str, Any]


class Architecture(NamedTuple):
    """Functions that return a new model, and the named arguments of a call."""

    build: Callable[[], nn.Module]
    batch: Callable[[], Options]


def _remove_dropout(config: Any) -> None:
    for name, value in vars(config).items():
        if "drop" in name and isinstance(value, float):
            setattr(config, name, 0.0)
        elif hasattr(value, "model_type"):
            _remove_dropout(value)


def _of_transformers(name: str, options: Options) -> Any:
    model = getattr(transformers, name)
    _remove_dropout(config := model.config_class(**options))
    return model(config)


def _of_diffusers(name: str, options: Options) -> Any:
    return getattr(importlib.import_module("diffusers"), name)(**options)


def _texts() -> Options:
    mask = torch.arange(_TOKENS) < torch.randint(8, _TOKENS + 1, (ROWS, 1))
    return {"input_ids": torch.randint(4, _VOCABULARY, (ROWS, _TOKENS)) * mask, "attention_mask": mask.long()}


def _tokens() -> Options:
    texts = _texts()
    return texts | {"labels": texts["input_ids"].masked_fill(texts["attention_mask"] == 0, -100)}


def _classes() -> Options:
    return _texts() | {"labels": torch.randint(2, (ROWS,))}


def _pixels() -> torch.Tensor:
    return torch.randn(ROWS, 3, 16, 16)


def _images() -> Options:
    return {"pixel_values": _pixels(), "labels": torch.randint(2, (ROWS,))}


def _pairs() -> Options:
    return _texts() | {"pixel_values": _pixels(), "return_loss": True}


def _captions() -> Options:
    tokens = _tokens()
    tokens["input_ids"][:, :4] = 3
    return tokens | {"pixel_values": _pixels()}


def _noisy() -> Options:
    return {"sample": _pixels(), "timestep": torch.randint(1000, (ROWS,))}


_LAYERS: Options = {"hidden_size": _WIDTH, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
_IDS: Options = {"vocab_size": _VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
_TEXT = _LAYERS | _IDS | {"max_position_embeddings": 32}
_DECODER = _TEXT | {"num_key_value_heads": 1, "head_dim": 16}
_EXPERTS = _DECODER | {"output_router_logits": True, "num_experts_per_tok": 2}
_VISION = _LAYERS | {"image_size": 16, "patch_size": 8}
_TOWERS: Options = {"text_config": _TEXT, "vision_config": _VISION}
_STAGES: Options = {"hidden_sizes": [8, 16], "depths": [1, 1]}
_SEQ2SEQ = _IDS | {"d_model": _WIDTH, "decoder_start_token_id": 1}
_BOTH_SIDES = _SEQ2SEQ | {
    f"{side}_{name}": size
    for side in ("encoder", "decoder")
    for name, size in (("layers", 1), ("attention_heads", 2), ("ffn_dim", 64))
}
_UNET: Options = {"block_out_channels": (8, 16), "norm_num_groups": 4, "layers_per_block": 1, "in_channels": 3}

_TRANSFORMERS: dict[str, tuple[Options, Callable[[], Options]]] = {
    "LlamaForCausalLM": (_DECODER, _tokens),
    "MistralForCausalLM": (_DECODER, _tokens),
    "Qwen2ForCausalLM": (_DECODER, _tokens),
    "Qwen3ForCausalLM": (_DECODER, _tokens),
    "Gemma2ForCausalLM": (_DECODER, _tokens),
    "Gemma3ForCausalLM": (_DECODER, _tokens),
    "Phi3ForCausalLM": (_DECODER, _tokens),
    "GPT2LMHeadModel": (_TEXT, _tokens),
    "GPTNeoXForCausalLM": (_TEXT, _tokens),
    "OPTForCausalLM": (_TEXT | {"ffn_dim": 64}, _tokens),
    "MixtralForCausalLM": (_EXPERTS, _tokens),
    "Qwen3MoeForCausalLM": (_EXPERTS | {"num_experts": 4, "moe_intermediate_size": 16}, _tokens),
    "BertForMaskedLM": (_TEXT, _tokens),
    "RobertaForSequenceClassification": (_TEXT, _classes),
    "XLMRobertaForMaskedLM": (_TEXT, _tokens),
    "DistilBertForSequenceClassification": (_TEXT | {"hidden_dim": 64}, _classes),
    "DebertaV2ForSequenceClassification": (_TEXT | {"relative_attention": True}, _classes),
    "ElectraForSequenceClassification": (_TEXT, _classes),
    "MPNetForMaskedLM": (_TEXT, _tokens),
    "ModernBertForMaskedLM": (_TEXT | {"cls_token_id": 1, "sep_token_id": 2}, _tokens),
    "T5ForConditionalGeneration": (_SEQ2SEQ | {"d_ff": 64, "d_kv": 4, "num_layers": 1}, _tokens),
    "BartForConditionalGeneration": (_BOTH_SIDES, _tokens),
    "WhisperForConditionalGeneration": (
        _BOTH_SIDES | {"max_source_positions": 8},
        lambda: {"input_features": torch.randn(ROWS, 80, 16), "labels": _tokens()["labels"]},
    ),
    "Wav2Vec2ForCTC": (
        _TEXT | {"conv_dim": 7 * [8], "mask_time_prob": 0.0, "ctc_loss_reduction": "mean"},
        lambda: {"input_values": torch.randn(ROWS, 4000), "labels": torch.randint(1, _VOCABULARY, (ROWS, 4))},
    ),
    "ViTForImageClassification": (_VISION, _images),
    "Dinov2ForImageClassification": (_VISION, _images),
    "SwinForImageClassification": (
        {"image_size": 16, "embed_dim": 8, "depths": [2, 1], "num_heads": [2, 2], "window_size": 2},
        _images,
    ),
    "ConvNextForImageClassification": (_STAGES | {"num_stages": 2}, _images),
    "ResNetForImageClassification": (_STAGES | {"embedding_size": 8}, _images),
    "CLIPModel": (_TOWERS | {"projection_dim": 16}, _pairs),
    "SiglipModel": (_TOWERS, _pairs),
    "LlavaForConditionalGeneration": (
        {"text_config": dict(_DECODER), "vision_config": dict(_VISION), "image_token_index": 3},
        _captions,
    ),
}
_DIFFUSERS: dict[str, tuple[Options, Callable[[], Options]]] = {
    "UNet2DModel": (
        _UNET
        | {"down_block_types": ("DownBlock2D", "AttnDownBlock2D"), "up_block_types": ("AttnUpBlock2D", "UpBlock2D")},
        _noisy,
    ),
    "UNet2DConditionModel": (
        _UNET
        | {"down_block_types": ("DownBlock2D", "CrossAttnDownBlock2D"), "cross_attention_dim": 8}
        | {"up_block_types": ("CrossAttnUpBlock2D", "UpBlock2D")},
        lambda: _noisy() | {"encoder_hidden_states": torch.randn(ROWS, 4, 8)},
    ),
    "AutoencoderKL": (_UNET | {"block_out_channels": (8,)}, lambda: {"sample": _pixels()}),
    "FluxTransformer2DModel": (
        {"in_channels": 4, "num_layers": 1, "num_single_layers": 1, "attention_head_dim": 16, "num_attention_heads": 2}
        | {"joint_attention_dim": 8, "pooled_projection_dim": 8, "axes_dims_rope": (4, 4, 8)},
        lambda: {
            "hidden_states": torch.randn(ROWS, 16, 4),
            "encoder_hidden_states": torch.randn(ROWS, 4, 8),
            "pooled_projections": torch.randn(ROWS, 8),
            "timestep": torch.rand(ROWS),
            "img_ids": torch.rand(16, 3),
            "txt_ids": torch.zeros(4, 3),
        },
    ),
}
ARCHITECTURES = {
    name: Architecture(functools.partial(build, name, options), batch)
    for build, table in ((_of_transformers, _TRANSFORMERS), (_of_diffusers, _DIFFUSERS))
    for name, (options, batch) in table.items()
}
