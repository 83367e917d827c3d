"""Small models, each with the names of its hidden weights as they follow from its definition."""

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint


class Model(nn.Module):
    def __init__(self, function, **members):
        super().__init__()
        self.function = function
        for name, member in members.items():
            setattr(self, name, nn.Parameter(0.3 * torch.randn(member)) if isinstance(member, tuple) else member)

    def forward(self, x):
        return self.function(self, x)


def linear(outputs=8):
    return nn.Linear(8, outputs)


def head_first():
    return Model(lambda m, x: m.head(m.b(m.a(x).tanh()).tanh()), head=linear(3), a=linear(), b=linear())


def two_heads():
    def function(m, x):
        features = m.body(x).relu_()
        return {"policy": m.policy(features).log_softmax(-1), "value": m.value(features).tanh()}

    return Model(function, policy=linear(4), body=linear(), value=linear(2))


def added_heads():
    return Model(lambda m, x: m.wide(x) + m.deep(m.body(x).tanh()), wide=linear(3), deep=linear(3), body=linear())


def residual_without_head():
    def function(m, x):
        stream = m.first(x)
        return stream + m.down(m.up(stream).tanh())

    return Model(function, first=linear(), up=linear(), down=linear())


def experts():
    def function(m, x):
        x = m.first(x) + m.positions
        gates = (x @ m.router).softmax(-1)
        hidden = torch.einsum("bti,eih->bteh", x, m.up).tanh() + m.biases
        return m.head(x + sum(gates[..., [one]] * (hidden[:, :, one] @ m.down[one]) for one in range(3)))

    shapes = {"positions": (5, 8), "router": (8, 3), "up": (3, 8, 6), "biases": (3, 6), "down": (3, 6, 8)}
    return Model(function, head=linear(3), first=linear(), **shapes)


def parametrized():
    return Model(
        lambda m, x: m.head(m.b(m.a(x).tanh()).tanh()),
        head=parametrizations.spectral_norm(linear(3)),
        a=parametrizations.weight_norm(linear()),
        b=parametrizations.spectral_norm(linear()),
    )


def functional_layers():
    def function(m, x):
        x = functional.conv1d(x.mT, m.kernel, padding=1).mT + m.queries(m.latents)
        return functional.linear(functional.linear(x, m.unused_call.weight).tanh(), m.prototypes)

    shapes = {"prototypes": (3, 8), "kernel": (8, 8, 3), "latents": (5, 8)}
    return Model(function, queries=linear(), unused_call=linear(), **shapes)


def auxiliary_head():
    def function(m, x):
        early = m.a(x).tanh()
        return m.head(m.b(early).tanh()), *([m.aux(early)] if m.training else [])

    return Model(function, a=linear(), aux=linear(3), head=linear(3), b=linear())


def recurrent():
    return Model(lambda m, x: m.head(m.gru(m.first(x))[0]), head=linear(3), first=linear(), gru=nn.GRU(8, 8))


def encoder_without_head():
    return nn.TransformerEncoderLayer(8, 2, 16, dropout=0, batch_first=True, norm_first=True)


def checkpointed(reentrant):
    def function(m, x):
        return m.head(checkpoint(m.block, m.first(x), use_reentrant=reentrant))

    return Model(function, head=linear(3), first=linear(), block=nn.Sequential(linear(), nn.Tanh()))


PLAIN = {
    "head_first": (head_first, "a.weight b.weight"),
    "two_heads": (two_heads, "body.weight"),
    "added_heads": (added_heads, "body.weight"),
    "residual_without_head": (residual_without_head, "first.weight up.weight down.weight"),
    "experts": (experts, "first.weight router up down"),
    "parametrized": (parametrized, "a.parametrizations.weight.original1 b.parametrizations.weight.original"),
    "functional_layers": (functional_layers, "kernel queries.weight unused_call.weight"),
    "auxiliary_head": (auxiliary_head, "a.weight b.weight"),
    "recurrent": (recurrent, "first.weight gru.weight_ih_l0 gru.weight_hh_l0"),
    "encoder_without_head": (
        encoder_without_head,
        "self_attn.in_proj_weight self_attn.out_proj.weight linear1.weight linear2.weight",
    ),
    "checkpointed": (lambda: checkpointed(False), "first.weight block.0.weight"),
    "reentrant": (lambda: checkpointed(True), "first.weight block.0.weight"),
}


def _names(prefix, names):
    return " ".join(prefix + name + ("" if "experts" in name else ".weight") for name in names.split())


_ATTENTION = "self_attn.q_proj self_attn.k_proj self_attn.v_proj self_attn.o_proj"
_SIZES = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
_LLAMA = _SIZES | {"num_key_value_heads": 2, "head_dim": 4}
_BERT = _names("bert.encoder.layer.0.", "attention.self.query attention.self.key attention.self.value")
_BERT += " " + _names("bert.encoder.layer.0.", "attention.output.dense intermediate.dense output.dense")
_MOE = _LLAMA | {"moe_intermediate_size": 8, "num_experts": 4, "num_experts_per_tok": 2}
_EXPERTS = _names("model.layers.0.", f"{_ATTENTION} mlp.gate mlp.experts.gate_up_proj mlp.experts.down_proj")
TRANSFORMERS = {  # class, options, hidden weights
    "qwen3_moe": ("Qwen3MoeForCausalLM", _MOE | {"experts_implementation": "eager"}, _EXPERTS),
    "qwen3_moe_grouped": ("Qwen3MoeForCausalLM", _MOE | {"experts_implementation": "grouped_mm"}, _EXPERTS),
    "gpt_oss": (
        "GptOssForCausalLM",
        _LLAMA | {"num_local_experts": 4, "num_experts_per_tok": 2},
        _EXPERTS.replace("mlp.gate.", "mlp.router."),
    ),
    "llama_without_head": (
        "LlamaModel",
        _LLAMA,
        _names("layers.0.", f"{_ATTENTION} mlp.gate_proj mlp.up_proj mlp.down_proj"),
    ),
    "bert_two_heads": (
        "BertForPreTraining",
        _SIZES,
        f"{_BERT} bert.pooler.dense.weight cls.predictions.transform.dense.weight",
    ),
    "gpt2_classifier": (
        "GPT2ForTokenClassification",
        {"vocab_size": 16, "n_embd": 8, "n_layer": 1, "n_head": 2, "num_labels": 3},
        _names("transformer.h.0.", "attn.c_attn attn.c_proj mlp.c_fc mlp.c_proj"),
    ),
}


def seeded(make):
    torch.manual_seed(0)
    return make()


def inputs(seed=0):
    return torch.randn(4, 5, 8, generator=torch.Generator().manual_seed(seed))


def datasets():
    labels = inputs().flatten(0, 1)[:, :3].argmax(1)
    return (torch.utils.data.TensorDataset(inputs().flatten(0, 1), labels),) * 2


def job_model():
    return seeded(head_first)
