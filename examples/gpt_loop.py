"""A byte-level GPT with its own training loop. Without `data_file`, it learns from Python's built-in help.

gosgd train examples/gpt_loop.yaml
"""

from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import nn

CONTEXT = 64


class GPT(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(256, width), nn.Embedding(CONTEXT, width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 256))

    def forward(self, ids):
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, ids.device)
        hidden = self.tokens(ids[:, :-1]) + self.positions.weight
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(hidden).flatten(0, 1), ids[:, 1:].flatten())


def main(worker, lr=3e-3, width=64, data_file=None):
    text = Path(data_file).read_bytes() if data_file else "".join(topics.values()).encode()
    sequences = torch.tensor(list(text)).unfold(0, CONTEXT + 1, CONTEXT)
    batches, held_out = (
        worker.batches(sequences[:-100], batch_size=8, per_process=False),
        sequences[-100:].to(worker.device),
    )
    model = GPT(width).to(worker.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, worker.total_steps)
    model = worker.attach(model, optimizer, schedulers=[scheduler], evaluate=lambda model: {"loss": model(held_out)})
    for _ in worker.steps():
        loss = model(next(batches))
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        worker.log(loss=loss)
