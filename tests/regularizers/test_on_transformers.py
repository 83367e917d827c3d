"""Regularizers on the models of transformers: LoRA, padding, changing lengths, and the classifiers."""

import pytest
import torch
from support.regularizers import Keeper, assert_same_with_gradients, example_of_the_manual, shade_formula, vcl_formula
from torch.nn import functional

from gosgd.regularizers import Edm, MeanSquare, Reve, Shade, VarianceConstancy
from gosgd.regularizers.reve import reve_loss
from gosgd.trainers.models.pretrained import _enable_checkpointing

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:fan_in_fan_out")]

SIZES = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "num_labels": 3}
TEXT = SIZES | {"vocab_size": 30, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
OPTIONS = {
    "gpt2": TEXT | {"n_inner": 12},
    "llama": TEXT | {"intermediate_size": 12},
    "bert": TEXT | {"intermediate_size": 12},
    "vit": SIZES | {"intermediate_size": 12, "image_size": 8, "patch_size": 4},
    "resnet": {"embedding_size": 4, "hidden_sizes": [8, 16], "depths": [2, 1], "num_labels": 3},
}
TRANSFORMERS = pytest.mark.parametrize("family", ["gpt2", "llama", "bert", "vit"])
LORA = pytest.mark.parametrize("lora", [False, True], ids=["full", "lora"])
LENGTHS, CLASSES = torch.tensor([7, 4, 5, 6, 2]), torch.arange(5) % 3


def build(family, lora=False, task=None):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, initializer_range=0.5, **OPTIONS[family])
    task = task or ("SequenceClassification" if "vocab_size" in OPTIONS[family] else "ImageClassification")
    model = getattr(transformers, f"AutoModelFor{task}").from_config(config)
    if lora:
        heads = ["classifier", "score"]
        options = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False, modules_to_save=heads)
        model = peft.get_peft_model(model, options)
    return model.double().train()


def inputs_for(family, length=7):
    torch.manual_seed(1)
    if "vocab_size" not in OPTIONS[family]:
        return {"pixel_values": torch.randn(5, 3, 8, 8).double()}
    mask = torch.arange(length) < LENGTHS[:, None]
    ids = functional.pad(torch.randint(2, 30, (5, 7)), (0, length - 7))
    return {"input_ids": ids * mask, "attention_mask": mask.long()}


def inputs_of_activations(model):
    entering = []
    for module in model.modules():
        if "activation" in type(module).__module__:
            module.register_forward_pre_hook(lambda _, inputs: entering.append(inputs[0]))
    return entering


@LORA
@TRANSFORMERS
def test_shade_and_vcl_penalties_match_reference_formulas_on_per_token_preactivations(family, lora, caplog):
    model, example, inputs = build(family, lora), inputs_for(family, 11), inputs_for(family)
    shade, vcl = (kind(model, weight=1.0, example_inputs=example) for kind in (Shade, VarianceConstancy))
    entering = inputs_of_activations(model)
    model(**inputs)
    lengths = [5] * 5 if family == "vit" else LENGTHS.tolist()
    of_shade = of_vcl = 0
    for y in entering:
        is_pooled = y.dim() == 2
        of_shade += shade_formula(y if is_pooled else torch.cat([row[:n] for row, n in zip(y, lengths, strict=True)]))
        of_vcl += vcl_formula(y if is_pooled else y[:, : min(lengths[:4])])
    assert_same_with_gradients(shade(CLASSES), of_shade, model)
    assert_same_with_gradients(vcl(CLASSES), of_vcl, model)
    assert [beta.shape for beta in vcl.parameters()] == [y.shape[-1:] for y in entering]
    assert not caplog.messages


def test_shade_penalty_is_applied_after_residual_addition_in_resnet():
    model, inputs = build("resnet"), inputs_for("resnet")
    shade, entering = Shade(model, weight=1.0, example_inputs=inputs), inputs_of_activations(model)
    model(**inputs)
    expected = sum(shade_formula(y.movedim(1, -1).flatten(0, -2)) for y in entering)
    assert_same_with_gradients(shade(CLASSES), expected, model)


@pytest.mark.parametrize("at", ["activation", "layer"])
@pytest.mark.parametrize("kind", [Shade, VarianceConstancy, MeanSquare, Edm, Reve, example_of_the_manual()])
def test_extra_padding_tokens_change_neither_penalty_nor_running_statistics(kind, at):
    model, penalties, buffers = build("llama"), [], []
    for length in (7, 12):
        regularizer = kind(model, weight=1.0, at=at, example_inputs=inputs_for("llama"))
        model(*inputs_for("llama", length).values())
        penalties.append(regularizer(CLASSES))
        buffers.append(list(regularizer.buffers()))
        regularizer.remove()
    assert_same_with_gradients(*penalties, model, tolerance=1e-5)  # Llama normalizes in float32
    torch.testing.assert_close(*buffers)


@pytest.mark.nightly
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")
@pytest.mark.parametrize("change", ["checkpointing", "compiled model", "compiled kernel"])
def test_shade_gradients_on_lora_llama_are_unchanged_by_compile_or_activation_checkpointing(
    change, monkeypatch, caplog
):
    results = []
    for way in ("plain", change):
        model = called = build("llama", lora=True)
        shade = Shade(model, weight=1.0)
        if way == "checkpointing":
            _enable_checkpointing(model)
        elif way == "compiled model":
            called = torch.compile(model, backend="aot_eager")
        elif way == "compiled kernel":
            monkeypatch.setattr("gosgd.utils.compile_with_fallback.MIN_COMPILE_NUMEL", 0)
        for _ in range(2):
            (called(**inputs_for("llama"), use_cache=False).logits.sum() + shade(CLASSES)).backward()
        results.append([*shade.buffers(), *(parameter.grad for parameter in model.parameters())])
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)
    assert "not be compiled" not in caplog.text


def test_layers_option_accepts_arbitrary_modules():
    model = build("llama")
    shade = Shade(model, layers=["*.0.input_layernorm", "*.0.self_attn", "*.0.mlp.act_fn", "model.layers.1"])
    for length in (8, 12):
        model(**inputs_for("llama", length))
        assert shade(CLASSES) > 0
    assert [buffer.shape[1] for buffer in shade.buffers()] == [8, 12, 8, 8]


def test_encoder_and_decoder_use_separate_attention_masks():
    model = transformers.T5Model(transformers.T5Config(vocab_size=30, d_model=8, d_ff=12, num_layers=1, num_heads=1))
    keeper, inputs = Keeper(model), inputs_for("llama")
    model(**inputs, decoder_input_ids=inputs["input_ids"], decoder_attention_mask=torch.ones(5, 7))
    keeper(CLASSES)
    assert [tuple(y.shape) for (y,) in keeper.seen.values()] == [(24, 12), (35, 12)]


@LORA
@TRANSFORMERS
def test_reve_regularizes_input_of_classification_head(family, lora):
    model, received = build(family, lora), []
    reve = Reve(model, weight=1.0, variance=0.0, draws=1)
    (head,) = reve.layers.values()
    head.register_forward_pre_hook(lambda _, inputs: received.extend(inputs))
    logits = model(**inputs_for(family)).logits
    h = received[0][range(5), LENGTHS - 1] if family in ("gpt2", "llama") else received[0]
    torch.testing.assert_close(functional.linear(h, head.weight, head.bias), logits)
    expected = reve_loss(h, head.weight, head.bias, CLASSES, torch.zeros(1, 5, 8))
    assert_same_with_gradients(reve(CLASSES), expected, model, tolerance=1e-5)


def test_reve_rejects_per_token_targets_with_explanation():
    model, inputs = build("gpt2", task="CausalLM"), inputs_for("gpt2")
    reve = Reve(model)
    model(**inputs)
    with pytest.raises(ValueError, match=r"got targets of shape \[5, 7\], .* A language model has one for each token"):
        reve(inputs["input_ids"])
