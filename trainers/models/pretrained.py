"""Pretrained language and image models from transformers, for full fine-tuning or LoRA."""

from pathlib import Path
from typing import Any, ClassVar, Literal

import torch
from pydantic import field_validator
from torch import nn

from gosgd.configs.schema_base import Config, Field
from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.models.base import MODELS, Shape, check_shape_and_classes
from gosgd.trainers.models.pretrained_images import classifier_names, install_weldon_head, load_classifier
from gosgd.utils.errors import UserError


class Lora(Config):
    """Options of LoRA (Hu et al. 2021), which trains a low-rank update for each frozen weight matrix.

    Attributes:
        rank: rank of the LoRA update.
        alpha: the LoRA update is scaled by alpha / rank. The default is large, so that learning rates for full
            fine-tuning also suit the adapter.
        dropout: dropout probability of the adapter's inputs.
        targets: names of the adapted modules, such as q_proj; null: all linear layers but the output layer.
    """

    rank: int = Field(16, ge=1)
    alpha: float = Field(128.0, gt=0)
    dropout: float = Field(0.0, ge=0, lt=1)
    targets: list[str] | None = Field(None, min_length=1)


class PretrainedConfig(Config):
    """A causal language model or an image classifier from transformers or timm.

    Args:
        path: folder, or name on the Hub, optionally with `@revision`. Give the folder of a LoRA adapter to continue
            training it.
        lora: train a LoRA adapter: `true`, its rank, or its options; null: train all weights.
        gradient_checkpointing: recompute each block's activations in the backward pass to save memory.
        dtype: dtype of the loaded weights. bfloat16 is meant for LoRA, whose adapter stays float32.
        trust_remote_code: run the Python code that comes with the model and its tokenizer.
        classifier: classification head of an image model: `linear`, or `weldon`, which applies it at each position and
            adds the largest and the smallest score of each class.
    """

    reads_tokens: ClassVar[bool] = True

    name: Literal["pretrained"] = "pretrained"
    path: str = Field(min_length=1)
    lora: Lora | None = None
    gradient_checkpointing: bool = False
    dtype: Literal["float32", "bfloat16"] = "float32"
    trust_remote_code: bool = False
    classifier: Literal["linear", "weldon"] = "linear"

    @classmethod
    def long_form(cls, key: str, value: Any) -> Any:
        """Expand the shorthands `lora: true`, `lora: false` and `lora: RANK` to a dict of options, or None."""
        if key != "lora" or not isinstance(value, int):
            return value
        if isinstance(value, bool):
            return {} if value else None
        return {"rank": value}

    @field_validator("lora", mode="before")
    @classmethod
    def _expand_lora(cls, lora: Any) -> Any:
        return cls.long_form("lora", lora)


@MODELS.register(PretrainedConfig)
def pretrained(config: PretrainedConfig, shape: Shape, classes: int) -> nn.Module:
    """Load a pretrained causal language model, or an image classifier if `shape` is (C, H, W).

    Raises:
        UserError: the model cannot be loaded, some of its weights would be random, or it does not fit the data.
    """
    hub.require("transformers", "model 'pretrained'")
    device = torch.get_default_device()  # `meta` when the caller needs only parameter shapes
    base_path = hub.adapter_base_model(config.path)
    key, name = ("model.path", config.path) if base_path is None else (f"the base model of {config.path}", base_path)
    is_image_model = len(shape) == 3
    with torch.device("cpu"):  # transformers rejects `meta` as the default device
        if is_image_model:
            check_shape_and_classes(shape, classes)
            model = load_classifier(key, name, shape[0], classes, config.dtype, config.trust_remote_code)
        else:
            model = _load_causal_lm(config, key, name, device if base_path is None else torch.device("cpu"))
            _check_vocab_and_context(model, config, shape, classes)
        if config.classifier == "weldon":
            install_weldon_head(model)
        if config.gradient_checkpointing:
            _enable_checkpointing(model)
        if base_path is not None:
            peft = hub.require("peft", f"the adapter {config.path}")
            with hub.wrap_load_errors("model.path", config.path):
                model = peft.PeftModel.from_pretrained(model, str(Path(config.path).expanduser()), is_trainable=True)
        elif config.lora is not None:
            model = _with_lora(model, config.lora, config.path, is_image_model)
    trainable_model: nn.Module = model.train()
    return trainable_model


def image_model_from_config(config: PretrainedConfig, folder: Path) -> nn.Module:
    """Build a randomly initialized image model from the config in `folder`, without loading pretrained weights."""
    transformers = hub.require("transformers", "model 'pretrained'")
    hub.require_timm_if_needed("the final model", str(folder))
    saved_config = hub.load(
        "the final model", str(folder), transformers.AutoConfig.from_pretrained, config.trust_remote_code
    )
    model: nn.Module = transformers.AutoModelForImageClassification.from_config(
        saved_config, dtype=getattr(torch, config.dtype), trust_remote_code=config.trust_remote_code
    )
    if config.classifier == "weldon":
        install_weldon_head(model)
    return model


def _load_causal_lm(config: PretrainedConfig, key: str, name: str, device: torch.device) -> Any:
    transformers = hub.require("transformers", "model 'pretrained'")

    def from_pretrained(source: str, **options: Any) -> Any:
        if device.type == "meta":
            options["device_map"] = "meta"
        # Pass use_kernels=False, because recent transformers versions otherwise download and run code from the Hub.
        return transformers.AutoModelForCausalLM.from_pretrained(
            source, dtype=getattr(torch, config.dtype), use_kernels=False, output_loading_info=True, **options
        )

    _check_is_causal_lm(
        hub.load(key, name, transformers.AutoConfig.from_pretrained, config.trust_remote_code), key, name
    )
    model, loading_info = hub.load(key, name, from_pretrained, config.trust_remote_code)
    if missing_keys := sorted(loading_info["missing_keys"]):
        raise UserError(
            f"{key}: {name} lacks {len(missing_keys)} of the weights of {type(model).__name__}, such as"
            f" {missing_keys[0]}, which would be random; expected a complete causal language model"
        )
    return model


def _check_is_causal_lm(config: Any, key: str, name: str) -> None:
    """Reject any architecture other than a causal language model, before its weights are downloaded."""
    transformers = hub.require("transformers", "model 'pretrained'")
    architectures = config.architectures or []
    has_remote_code = "AutoModelForCausalLM" in (getattr(config, "auto_map", None) or {})
    if config.is_encoder_decoder:  # transformers would load the decoder alone
        model_description = f"an encoder-decoder model of the type {config.model_type}"
    elif any(architecture.endswith(("ForMaskedLM", "ForPreTraining")) for architecture in architectures):
        model_description = f"a {architectures[0]}, which attends to future tokens"
    elif not has_remote_code and type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        model_description = f"a model of the type {config.model_type}"
    else:
        return
    raise UserError(
        f"{key}: got {name}, {model_description}, expected a causal language model such as GPT-2 or Llama; train"
        " other models with a script of your own under `gosgd run`"
    )


def _check_vocab_and_context(model: Any, config: PretrainedConfig, shape: Shape, classes: int) -> None:
    vocab_size = len(model.get_input_embeddings().weight)
    if classes > vocab_size:
        raise UserError(
            f"got data with {classes:,} token ids, expected at most {vocab_size:,}, the vocabulary size of"
            f" {config.path}; set data.tokenizer=null to use the model's own tokenizer"
        )
    max_positions = getattr(model.config, "max_position_embeddings", None) or 0
    if shape and 0 < max_positions < shape[0]:
        raise UserError(
            f"got data.context {shape[0]}, expected at most {max_positions}, the context length of {config.path}"
        )


def _enable_checkpointing(model: Any) -> None:
    if not model.supports_gradient_checkpointing:
        raise UserError(f"model.gradient_checkpointing: {type(model).__name__} does not support it; set it to false")
    if hasattr(model, "activation_checkpointing_enable"):  # recent transformers versions renamed the method
        model.activation_checkpointing_enable()
    else:
        model.gradient_checkpointing_enable({"use_reentrant": False})


def _with_lora(model: nn.Module, lora: Lora, path: str, is_image_model: bool) -> Any:
    peft = hub.require("peft", "model.lora")
    if any(getattr(module, "track_running_stats", False) for module in model.modules()):
        raise UserError(
            f"model.lora cannot be used with {path}, because an adapter cannot store its batch normalization"
            " statistics; set model.lora=null"
        )
    lora_config = peft.LoraConfig(
        task_type=None if is_image_model else "CAUSAL_LM",
        modules_to_save=classifier_names(model) if is_image_model else None,
        r=lora.rank,
        lora_alpha=lora.alpha,
        lora_dropout=lora.dropout,
        target_modules=lora.targets or "all-linear",
        fan_in_fan_out=any(type(module).__name__ == "Conv1D" for module in model.modules()),  # GPT-2 stores Wᵀ
        revision=None if Path(path).expanduser().exists() else hub.split_revision(path)[1],
    )
    try:
        return peft.get_peft_model(model, lora_config)
    except ValueError as error:
        valid_targets = {name.split(".")[-2] for name, weight in model.named_parameters() if weight.ndim == 2}
        raise UserError(
            f"model.lora.targets: got {lora.targets}, expected some of {', '.join(sorted(valid_targets))}"
        ) from error
