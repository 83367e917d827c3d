"""A single-process trainer without DDP. The first argument names the library, and the others enable these options:

stop, die   the process gets SIGTERM or SIGKILL once, in its tenth forward pass
wait        after the tenth pass, steps are slow until another worker has joined
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

library, *traits = sys.argv[1:]
notes, rank = Path(os.environ["NOTES"]), int("GUEST" in os.environ)
torch.manual_seed(0)
rows = [{"x": x, "labels": x[:2].argmax()} for x in torch.randn(400, 4)]


class Net(nn.Linear):
    passes = 0

    def forward(self, x, labels):
        self.passes += 1
        with (notes / f"rank-{rank}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": "forward"}) + "\n")
        for kind, number in (("stop", signal.SIGTERM), ("die", signal.SIGKILL)):
            if kind in traits and self.passes == 10 and not (notes / kind).exists():
                (notes / kind).touch()
                os.kill(os.getpid(), number)
        if "wait" in traits and self.passes > 10 and not rank:
            time.sleep(0.05 if (notes / "rank-1.jsonl").exists() else 2)
        return {"loss": nn.functional.cross_entropy(super().forward(x), labels)}


net = Net(4, 2)
if library == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(max_epochs=2, accelerator="cpu", **quiet).fit(Module(), DataLoader(rows, 8, shuffle=True))
else:
    os.environ["ACCELERATE_USE_CPU"] = "false"  # as on a single GPU, where Accelerate does not use DDP
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments("out", num_train_epochs=2, learning_rate=0.05, save_strategy="no", report_to=[])
    Trainer(net, arguments, train_dataset=rows).train()
torch.save(net.state_dict(), "model.pt")
