"""Creates tiny tokenizers and pretrained models on disk, so that the tests need no network."""

import json

TEXTS = [f'Café number {n} opened.\nShe said "hello", and left after {7 * n} minutes. 東京.' for n in range(40)]
TEMPLATE = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)


def write_lines(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def chat(number):
    turns = [("user", f"Ask {number}?"), ("assistant", f"Café {number}."), ("user", "More?"), ("assistant", "No.")]
    return {"messages": [{"role": role, "content": content} for role, content in turns]}


def make_tokenizer(size=300):
    import tokenizers
    import transformers

    backend = tokenizers.ByteLevelBPETokenizer()
    special = ["<|end|>", "<|start|>"]
    backend.train_from_iterator(TEXTS, vocab_size=size, special_tokens=special, show_progress=False)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(backend.to_str()), eos_token="<|end|>", chat_template=TEMPLATE
    )


def make_model(folder):
    import torch
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=300, max_position_embeddings=64, tie_word_embeddings=True, **sizes)
    with torch.random.fork_rng(devices=[]):  # otherwise the weights would depend on the tests that have run before
        torch.manual_seed(0)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)
    make_tokenizer().save_pretrained(folder)
    return str(folder)
