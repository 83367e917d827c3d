"""Five kinds of script for torchrun with all that a restart could get wrong. The first word names the kind.

Each has dropout, batch normalization, random augmentation, accumulation, a moving average and a rate that follows the
loss. Each writes its numbers to logs of several kinds, and its weights to `result-RANK.pt`.

FAULTS in the environment lists RANK:SIGNAL:MOMENT:COUNT. The rank then signals itself once, at that count of `moment`.
"""

import copy
import json
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from torch.utils.tensorboard import SummaryWriter

RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
EPOCHS, PASS_S = int(os.environ.get("EPOCHS", "4")), float(os.environ.get("PASS_S", "0"))
BATCH, BATCHES, ACCUMULATION = 24, 20, 2
count = 0
"""The batches of the script so far."""
_progress = os.open(f"progress-{RANK}", os.O_WRONLY | os.O_CREAT)


def moment(name: str) -> None:
    """Tell where this rank is, take some time so that a kill can hit it here, and send the signal of FAULTS."""
    os.pwrite(_progress, f"{os.getpid():10}{count:10} {name:12}".encode(), 0)
    time.sleep(PASS_S * (4 if name in ("save", "evaluation") else 0.1))
    for fault in os.environ.get("FAULTS", "").split():
        rank, number, at, its_count = fault.split(":")
        is_due = (int(rank), at, int(its_count)) == (RANK, name, count)
        is_due = is_due and (name != "repeats" or any(Path().glob(f"fault-{RANK}:*")))
        if is_due and not (mark := Path(f"fault-{fault}")).exists():
            mark.touch()
            os.kill(os.getpid(), signal.Signals[f"SIG{number}"])


class Points(Dataset[dict[str, Tensor]]):
    """Points in four classes. With `noise`, each of the three kinds of generator moves them."""

    def __init__(self, rows: int, noise: float) -> None:
        self.x = torch.randn(rows, 8, generator=torch.Generator().manual_seed(rows))
        self.labels = (self.x[:, :4] + self.x[:, 4:].tanh()).argmax(1)
        self.noise = noise

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        shift = torch.randn(8) + np.random.rand() - random.random() if self.noise else 0
        return {"x": self.x[index] + self.noise * shift, "labels": self.labels[index]}


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.BatchNorm1d(32), nn.Tanh(), nn.Dropout(0.2), nn.Linear(32, 4))

    def forward(self, x: Tensor, labels: Tensor | None = None) -> Any:
        time.sleep(PASS_S)
        moment("forward" if self.training else "evaluation")
        logits = self.layers(x)
        return logits if labels is None else {"loss": cross_entropy(logits, labels), "logits": logits}


def seed_all(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def next_batch() -> None:
    global count
    count += 1
    moment("repeats")


def update_average() -> None:
    with torch.no_grad():
        for mean, weight in zip(average.parameters(), net.parameters(), strict=True):
            mean.lerp_(weight, 0.1)
    moment("update")


class Logs:
    """A table that stays open, lines that are appended one by one, `logging`, TensorBoard and the terminal."""

    def __init__(self) -> None:
        self.table = Path(f"table-{RANK}.csv").open("w")  # noqa: SIM115
        self.table.write("name,step,value\n")
        self.board = SummaryWriter(f"tensorboard-{RANK}")  # type: ignore[no-untyped-call, unused-ignore]
        logging.basicConfig(filename=f"train-{RANK}.log", format="%(asctime)s %(message)s")
        self.history: list[float] = []

    def add(self, name: str, value: float) -> None:
        self.table.write(f"{name},{count},{value!r}\n")
        self.board.add_scalar(name, value, count)  # type: ignore[no-untyped-call, unused-ignore]
        logging.warning("number: %s %d %r", name, count, value)
        with Path(f"lines-{RANK}.jsonl").open("a") as file:
            file.write(json.dumps([name, count, value]) + "\n")
        if RANK == 0:
            print(f"number: {name} {count} {value!r}")
        self.history.append(value)
        moment("log")

    def close(self) -> None:
        self.table.close()
        self.board.close()  # type: ignore[no-untyped-call, unused-ignore]


def own_batches() -> Iterator[dict[str, Tensor]]:
    for rows in torch.split(torch.randperm(len(training))[: BATCH * BATCHES], BATCH):
        yield {"x": training.x[rows] + 0.1 * torch.randn(BATCH, 8), "labels": training.labels[rows]}


def own_loop(has_loader: bool) -> Any:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
    sampler: DistributedSampler[Any] = DistributedSampler(training)
    loader = DataLoader(training, BATCH, sampler=sampler, num_workers=2)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**126, growth_interval=3)
    best: tuple[float, Any] = (float("inf"), None)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        total, right = torch.zeros(()), 0
        for batch in loader if has_loader else own_batches():
            next_batch()
            model.require_backward_grad_sync = count % ACCUMULATION == 0
            loss = cross_entropy(logits := model(batch["x"]), batch["labels"])
            scaler.scale(loss).backward()  # type: ignore[no-untyped-call, unused-ignore]
            moment("backward")
            total += loss.detach()
            if count % ACCUMULATION == 0:
                scaler.unscale_(optimizer)
                norm = nn.utils.clip_grad_norm_(net.parameters(), 1.0)
                scaler.step(optimizer)
                dist.all_reduce(mean := loss.detach() / RANKS)
                scaler.update()
                optimizer.zero_grad()
                update_average()
                for name, value in (("loss", mean.item()), ("norm", norm.item()), ("scale", scaler.get_scale())):
                    logs.add(name, value)
            right += (logits.argmax(1) == batch["labels"]).sum().item()
        logs.add("epoch_loss", total.item() / BATCHES)
        logs.add("accuracy", right / BATCHES / BATCH)
        logs.add("held_out", held_out := evaluate(net))
        logs.add("averaged", evaluate(average))
        plateau.step(total_of_ranks(total))
        if held_out < best[0]:
            best = held_out, copy.deepcopy(net.state_dict())
        if RANK == 0:
            torch.save(net.state_dict(), f"epoch-{epoch}.pt")
            moment("save")
    return best


def total_of_ranks(own: Tensor) -> float:
    dist.all_reduce(total := own.clone())
    return total.item()


def evaluate(module: nn.Module) -> float:
    """Return the held-out loss, which NumPy computes from the predictions of all ranks."""
    module.eval()
    with torch.no_grad():
        loader = DataLoader(held_out_points, BATCH, sampler=range(RANK, len(held_out_points), RANKS))
        pairs = [(module(batch["x"]).log_softmax(1), batch["labels"]) for batch in loader]
    module.train()
    logs_of_rank, labels = (torch.cat(tensors).numpy() for tensors in zip(*pairs, strict=True))
    dist.all_gather_object(found := [0.0] * RANKS, float(-logs_of_rank[np.arange(len(labels)), labels].mean()))
    return sum(found) / RANKS


def with_accelerate() -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
    model, stepper, loader = accelerator.prepare(net, optimizer, DataLoader(training, BATCH, shuffle=True))
    for epoch in range(EPOCHS):
        total = torch.zeros(())
        for batch in loader:
            next_batch()
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(**batch)["loss"])
                moment("backward")
                stepper.step()
                stepper.zero_grad()
            total += loss.detach()
            if accelerator.sync_gradients:
                update_average()
                logs.add("loss", accelerator.gather(loss.detach()).mean().item())
        logs.add("held_out", evaluate(model))
        plateau.step(total_of_ranks(total))
        accelerator.save(net.state_dict(), f"epoch-{epoch}.pt")
        moment("save")


def with_transformers() -> Any:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Follower(TrainerCallback):
        def on_substep_end(self, *_: Any, **options: Any) -> None:
            next_batch()

        def on_pre_optimizer_step(self, *_: Any, **options: Any) -> None:
            next_batch()
            moment("backward")

        def on_step_end(self, *_: Any, **options: Any) -> None:
            update_average()

        def on_log(self, *_: Any, **options: Any) -> None:
            for name, value in without_times(options["logs"]).items():
                logs.add(name, value)

        def on_save(self, *_: Any, **options: Any) -> None:
            moment("save")

    def without_times(entry: dict[str, float]) -> dict[str, float]:
        return {name: value for name, value in entry.items() if not name.endswith(("runtime", "second"))}

    def accuracy(predicted: Any) -> dict[str, float]:
        return {"accuracy": float((predicted.predictions.argmax(1) == predicted.label_ids).mean())}

    options: dict[str, Any] = {"per_device_train_batch_size": BATCH, "per_device_eval_batch_size": BATCH}
    options |= {"gradient_accumulation_steps": ACCUMULATION, "num_train_epochs": EPOCHS, "dataloader_num_workers": 1}
    options |= {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "logging_steps": 3}
    arguments = TrainingArguments("out", use_cpu=True, disable_tqdm=True, report_to=["tensorboard"], **options)
    parts: dict[str, Any] = {"train_dataset": training, "eval_dataset": held_out_points, "compute_metrics": accuracy}
    trainer = Trainer(net, arguments, callbacks=[Follower()], optimizers=(optimizer, plateau), **parts)  # type: ignore[arg-type, unused-ignore]
    seed_all(RANK)
    trainer.train()
    return list(map(without_times, trainer.state.log_history))


def with_lightning() -> Any:
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = net

        def training_step(self, batch: Any) -> Any:
            next_batch()
            loss = cross_entropy(self.net(batch["x"]), batch["labels"])
            self.log("loss", loss, on_epoch=True, sync_dist=True)
            return loss

        def on_after_backward(self) -> None:
            moment("backward")

        def on_before_zero_grad(self, stepper: Any) -> None:
            self.log("rate", stepper.param_groups[0]["lr"])

        def on_train_batch_end(self, *_: Any) -> None:
            moment("update")

        def validation_step(self, batch: Any) -> None:
            self.log("held_out", self.net(**batch)["loss"], sync_dist=True)

        def on_validation_end(self) -> None:
            logs.add("held_out", self.trainer.callback_metrics["held_out"].item())

        def on_save_checkpoint(self, checkpoint: Any) -> None:
            moment("save")

        def configure_optimizers(self) -> Any:
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss_epoch"}}

    best = ModelCheckpoint(monitor="held_out", save_top_k=2)
    loggers = [CSVLogger("csv", flush_logs_every_n_steps=7), TensorBoardLogger("board")]
    options: dict[str, Any] = {"accelerator": "cpu", "devices": int(os.environ["LOCAL_WORLD_SIZE"]), "strategy": "ddp"}
    options |= {"num_nodes": RANKS // options["devices"], "enable_progress_bar": False, "enable_model_summary": False}
    options |= {"accumulate_grad_batches": ACCUMULATION, "gradient_clip_val": 1.0, "log_every_n_steps": 1}
    trainer = lightning.Trainer(max_epochs=EPOCHS, logger=loggers, callbacks=best, num_sanity_val_steps=0, **options)
    loaders = DataLoader(training, BATCH, shuffle=True, num_workers=2, persistent_workers=True)
    trainer.fit(Module(), loaders, DataLoader(held_out_points, BATCH))
    return torch.load(best.best_model_path)["state_dict"] if RANK == 0 else None


if __name__ == "__main__":
    seed_all(0)
    net, logs = Net(), Logs()
    average = copy.deepcopy(net).requires_grad_(False)
    seed_all(RANK)
    training, held_out_points = Points(BATCH * BATCHES * RANKS, 0.1), Points(BATCH * 4 * RANKS, 0.0)
    optimizer = torch.optim.AdamW(net.parameters(), 0.03)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=0, threshold=0.05)
    kinds: dict[str, Any] = {"loader": lambda: own_loop(True), "own_batches": lambda: own_loop(False)}
    further = (kinds | {"accelerate": with_accelerate, "trainer": with_transformers, "lightning": with_lightning})[
        sys.argv[1]
    ]()
    state = {"weights": net.state_dict(), "average": average.state_dict(), "optimizer": optimizer.state_dict()["state"]}
    torch.save({**state, "history": logs.history, "further": further}, f"result-{RANK}.pt")
    logs.close()
