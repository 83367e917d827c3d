"""User scripts with transformers' Trainer and with Lightning, which test_run_trainers.py starts with `gosgd run`.

They use gosgd's callbacks. With the argument `kill`, worker 0 is killed after the first evaluation, and
worker 1 waits for its restart.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from support.line_model import Line
from torch.utils.data import DataLoader, IterableDataset

RANK = int(os.environ["RANK"])
KIND, *FLAGS = sys.argv[1:]
EPOCH = 20  # job steps per epoch
x = torch.randn(2 * 4 * EPOCH, 4, generator=torch.Generator().manual_seed(0))
samples = [{"x": row, "labels": int(row.sum() > 0)} for row in x]
found = {}


def record_evaluation(step):
    if RANK == 1:
        with Path("evaluations").open("a") as file:
            print(step, file=file)


def before_step(exchange):
    """With `kill`, kill worker 0 and let worker 1 wait for it. Marker files keep the order the same on any machine."""
    time.sleep(0.002)
    evaluations = len(Path("evaluations").read_text().split()) if Path("evaluations").exists() else 0
    if "kill" not in FLAGS:
        return
    if exchange.me == (0, 0) and evaluations:
        os.kill(os.getpid(), signal.SIGKILL)
    if exchange.me == (0, 1):
        Path("returned").touch()
    while RANK == 1 and exchange.counter.job_step > EPOCH + 5 and not Path("returned").exists():
        exchange.answer()
        exchange.snapshots.publish()
        time.sleep(0.005)


def stop_the_job():
    """Send SIGTERM to the launcher, and return once the launcher has forwarded it to this process."""
    handler = signal.signal(signal.SIGTERM, lambda *given: (found.update(stopped=True), handler(*given)))
    Path(f"ready-{RANK}").touch()
    while len(list(Path().glob("ready-*"))) < 2:
        time.sleep(0.005)
    if RANK == 0:
        os.kill(int(os.environ["GOSGD_SUPERVISOR"]), signal.SIGTERM)
    while "stopped" not in found:
        time.sleep(0.005)


def with_transformers():
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from gosgd.extras.integrations.transformers import GossipCallback

    class Watch(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            before_step(gossip.exchange)
            if "stop" in FLAGS and found.get("evaluated") and "stopped" not in found:
                stop_the_job()

        def on_evaluate(self, args, state, control, **_):
            record_evaluation(state.global_step)
            found["evaluated"] = True

        def on_train_begin(self, args, state, control, **_):
            found["first"] = state.global_step

    stops = "early" in FLAGS
    arguments = TrainingArguments(
        "out",
        num_train_epochs=1000 if stops else 4,
        per_device_train_batch_size=4,
        learning_rate=0.05,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=10,
        load_best_model_at_end=stops,
        use_cpu=True,
        report_to=[],
    )
    gossip = GossipCallback(rho=0.5, stop="each" if "each" in FLAGS else "total")
    callbacks = [gossip, Watch(), *[EarlyStoppingCallback(2, 100.0)] * stops]
    model = Line()
    trainer = Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:16], callbacks=callbacks)
    trainer.train(resume_from_checkpoint="resume" in FLAGS)
    trainer.save_model("saved")
    found["step"], found["rate"] = trainer.state.global_step, trainer.optimizer.param_groups[0]["lr"]
    found["best"] = trainer.state.best_model_checkpoint
    return model


def with_lightning():
    import pytorch_lightning as pl

    from gosgd.extras.integrations.lightning import GossipCallback

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = Line()

        def training_step(self, batch, index):
            before_step(gossip.exchange)
            return self.line(**batch)["loss"]

        def validation_step(self, batch, index):
            self.log("val_loss", self.line(**batch)["loss"], sync_dist=True)

        def on_validation_end(self):
            if not self.trainer.sanity_checking:
                record_evaluation(self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            steps = self.trainer.estimated_stepping_batches
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    stops = "early" in FLAGS
    gossip, best = GossipCallback(rho=0.5, stop="total"), pl.callbacks.ModelCheckpoint(monitor="val_loss")
    callbacks = [gossip, best, *[pl.callbacks.EarlyStopping("val_loss", 100.0, 2)] * stops]
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=1000 if stops else 4,
        callbacks=callbacks,
        logger=False,
        enable_progress_bar=False,
    )
    module = Module()
    trainer.fit(module, DataLoader(samples, 4, shuffle=True), DataLoader(samples[:16], 16))
    trainer.save_checkpoint("saved.ckpt")
    found["step"], found["rate"] = trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"]
    found["best"] = best.best_model_path
    return module.line


def with_a_stream():
    """Train on an IterableDataset that shards itself by torch.distributed's rank, with an all-reduce in each step."""
    import lightning

    from gosgd.extras.integrations.lightning import GossipCallback

    class Stream(IterableDataset):
        def __iter__(self):
            part, parts = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
            yield from range(part, 16, parts)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = Line()

        def training_step(self, batch, index):
            found.setdefault("seen", []).extend(batch.tolist())
            dist.all_reduce(total := batch.clone())
            found.setdefault("sums", []).extend(total.tolist())
            return self.line(x[batch], batch % 2)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    module = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=2, callbacks=[GossipCallback(rho=0.5)], **quiet
    )
    trainer.fit(module, DataLoader(Stream(), 2))
    return module.line


trained = {"transformers": with_transformers, "lightning": with_lightning, "stream": with_a_stream}[KIND]()
Path(f"found-{RANK}.json").write_text(json.dumps(found | {"weight": trained.layer.weight.tolist()}))
