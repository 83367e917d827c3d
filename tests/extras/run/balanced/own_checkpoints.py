"""Scripts that train for six epochs and write their own checkpoints. Arguments: the library, then `stop` or `die`.

stop   all ranks get SIGTERM once, in their fourth epoch
die    rank 0 is killed once while it writes its third checkpoint, or just after it in the NumPy variant
"""

import os
import signal
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import DataLoader

library, *traits = sys.argv[1:]
rank, notes = int(os.environ["RANK"]), Path(os.environ["NOTES"])
torch.manual_seed(0)
rows = [{"x": x, "labels": x[:2].argmax()} for x in torch.randn(64, 4)]
EPOCHS, BATCH, STEPS = 6, 8, 4


def fail_once(kind, number):
    if kind in traits and not (notes / f"{kind}-{rank}").exists():
        (notes / f"{kind}-{rank}").touch()
        os.kill(os.getpid(), number)


def stop_at(step):
    if step == 3 * STEPS + 1:
        fail_once("stop", signal.SIGTERM)


class DiesWhenSaved:
    def __reduce__(self):
        fail_once("die", signal.SIGKILL)
        return list, ()


class Net(nn.Linear):
    def forward(self, x, labels):
        return {"loss": nn.functional.cross_entropy(super().forward(x), labels)}


def own_loop():
    dist.init_process_group()
    model, last = nn.parallel.DistributedDataParallel(net), Path("last.pt")
    first, weights, _ = torch.load(last) if last.exists() else (0, net.state_dict(), None)
    net.load_state_dict(weights)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for epoch in range(first, EPOCHS):
        for batch in DataLoader(rows, BATCH, sampler=torch.utils.data.DistributedSampler(rows)):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
        if rank == 0:
            torch.save((epoch + 1, net.state_dict(), DiesWhenSaved() if epoch == 2 else None), last)
        dist.barrier()


def with_numpy():
    """Checkpoint only the weights and the epoch, with NumPy, whose files gosgd does not recognize as checkpoints."""
    dist.init_process_group()
    last = Path("last.npy")
    first, *weights = np.load(last) if last.exists() else (0, *parameters_to_vector(net.parameters()).tolist())
    vector_to_parameters(torch.tensor(weights, dtype=torch.float32), net.parameters())
    model = nn.parallel.DistributedDataParallel(net, static_graph="static" in traits)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    scaler = torch.amp.GradScaler("cpu", growth_interval=5)
    for epoch in range(int(first), EPOCHS):
        for batch in DataLoader(rows, BATCH, sampler=torch.utils.data.DistributedSampler(rows)):
            if rank == 0 and epoch == 3:
                fail_once("die", signal.SIGKILL)
            optimizer.zero_grad()
            scaler.scale(model(**batch)["loss"]).backward()
            scaler.step(optimizer)
            scaler.update()
        scheduler.step()
        dist.all_gather_object(epochs := [None, None], epoch)
        assert epochs == [epoch, epoch]
        if rank == 0:
            np.save(last, [epoch + 1, *parameters_to_vector(net.parameters()).tolist()])


def with_transformers():
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    class Dies(Trainer):
        def _save_optimizer_and_scheduler(self, folder):
            if rank == 0 and self.state.global_step == 3 * STEPS:
                fail_once("die", signal.SIGKILL)
            super()._save_optimizer_and_scheduler(folder)

    Path("out").mkdir(exist_ok=True)
    last = get_last_checkpoint("out")
    arguments = TrainingArguments("out", num_train_epochs=EPOCHS, save_strategy="epoch", use_cpu=True, report_to=[])
    Dies(net, arguments, train_dataset=rows).train(resume_from_checkpoint=last)


def with_accelerate():
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    accelerator = Accelerator(project_config=ProjectConfiguration("out", None, True, total_limit=2), cpu=True)
    model, optimizer, loader = accelerator.prepare(net, torch.optim.Adam(net.parameters()), DataLoader(rows, BATCH))
    for epoch in range(EPOCHS):
        for number, batch in enumerate(loader):
            stop_at(epoch * STEPS + number)
            optimizer.zero_grad()
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
        accelerator.save_state()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            stop_at(self.global_step)
            return self.net(**batch)["loss"]

        def validation_step(self, batch):
            self.log("distance", (self.net(**batch)["loss"] - 0.45).abs(), sync_dist=True)  # lowest in an early epoch

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.3)

    best = lightning.pytorch.callbacks.ModelCheckpoint(monitor="distance")
    options = {"logger": lightning.pytorch.loggers.CSVLogger("."), "callbacks": best, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=EPOCHS, **options)
    trainer.fit(module := Module(), DataLoader(rows, BATCH), DataLoader(rows, BATCH))
    trainer.validate(module, DataLoader(rows, BATCH), ckpt_path="best")
    assert "epoch=0" in best.best_model_path or "epoch=1" in best.best_model_path, best.best_model_path


net = Net(4, 2)
globals().get(f"with_{library}", own_loop)()
torch.save(net.state_dict(), f"model-{rank}.pt")
