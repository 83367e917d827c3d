"""Custom training loops with the idioms of DDP scripts: epochs, a main process, periodic events, streaming, EMA."""

import argparse
import copy
import itertools
import json
import logging
import os
import shutil
import signal
import time
from contextlib import nullcontext

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim import lr_scheduler
from torch.optim.adam import adam
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset


def record(worker, **values):
    with (worker.run_dir / f"records-{worker.global_rank}").open("a") as file:
        print(json.dumps(values), file=file)


def signal_once(worker, at, number=signal.SIGTERM, rank=0):
    marker = worker.run_dir / "signalled"
    if at is not None and worker.global_rank == rank and worker.step >= at and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), number)


def regression(count, seed=0):
    inputs = torch.randn(count, 3, generator=torch.Generator().manual_seed(seed), dtype=torch.float64, device="cpu")
    return TensorDataset(inputs, inputs.sum(1, keepdim=True))


def linear(device="cpu"):
    model = nn.Linear(3, 1).double().to(device)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def update(model, optimizer, batch):
    optimizer.zero_grad()
    mse_loss(model(batch[0]), batch[1]).backward()
    optimizer.step()


def in_epochs(worker, stop_at=None, sampler=False, accumulate=1, declares=True, has_eval_data=False):
    """Train on 44 samples with a global batch size of 8, so that the last batch of each epoch has 4 samples."""
    data, batch_size = regression(44), 8 // worker.world_size // accumulate
    order = DistributedSampler(data, worker.world_size, worker.global_rank) if sampler else None
    loader = DataLoader(data, batch_size, shuffle=not sampler, sampler=order)
    batches = worker.batches(loader, batches_per_step=accumulate if declares else 1, per_process=True)
    model, optimizer = linear(worker.device)
    decay = lr_scheduler.MultiStepLR(optimizer, [1, 2], 0.5)
    counts = {"events": 0}

    def validate(model, batch=None):
        with (worker.run_dir / f"evaluated-{worker.rank}").open("a") as file:
            print(37 if batch is None else len(batch[0]), file=file)
        inputs, targets = batch or (tensor.to(worker.device) for tensor in regression(37, 1).tensors)
        return {"loss": mse_loss(model(inputs), targets), "at": worker.step}

    held_out = DataLoader(regression(37, 1), 5, shuffle=True) if has_eval_data else None
    model = worker.attach(
        model, optimizer, epoch_schedulers=[decay], state={"counts": counts}, evaluate=validate, eval_data=held_out
    )
    for step in worker.steps():
        signal_once(worker, stop_at)
        optimizer.zero_grad()
        size = 0
        for index in range(accumulate):
            inputs, targets = next(batches)
            size += len(inputs)
            with worker.no_sync() if index < accumulate - 1 else nullcontext():
                (mse_loss(model(inputs), targets) / accumulate).backward()
        optimizer.step()
        counts["events"] += worker.every(4)
        lr = optimizer.param_groups[0]["lr"]
        record(worker, step=step, epoch=worker.epoch, lr=lr, size=size, is_due=worker.every(4), **counts)
    (worker.run_dir / f"final-rate-{worker.rank}").write_text(str(optimizer.param_groups[0]["lr"]))


class HoldThen(lr_scheduler.LRScheduler):
    """Like common warm-up wrappers, this scheduler stops counting steps once it hands over to the `inner` scheduler."""

    def __init__(self, optimizer, inner):
        self.inner, self.factor = inner, lambda: 1
        super().__init__(optimizer)

    def get_lr(self):
        return [lr * self.factor() for lr in self.base_lrs]

    def step(self):
        super().step() if self.last_epoch < 3 else self.inner.step()


def scheduled(worker, kind, stop_at=None):
    model, optimizer = linear(worker.device)
    scheduler = {
        "delegating": lambda: HoldThen(optimizer, lr_scheduler.MultiStepLR(optimizer, [2, 6], 0.5)),
        "per_epoch": lambda: lr_scheduler.StepLR(optimizer, 1, 0.1),
        "cosine_per_epoch": lambda: lr_scheduler.CosineAnnealingLR(optimizer, 3),
        "restarts": lambda: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, worker.total_steps // 3),
        "inverse_time": lambda: lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step)),
    }.get(kind.removesuffix("_in_state").removesuffix("_own"), lambda: lr_scheduler.ExponentialLR(optimizer, 0.5))()
    if kind == "cosine_per_epoch":
        worker.batches(regression(64), batch_size=4)
    if kind.endswith("_own"):
        scheduler.arguments = argparse.Namespace()  # which a checkpoint cannot store
    is_attached = not kind.endswith(("_in_state", "_own"))

    def validate(model):
        if kind == "evaluate_in_state":
            scheduler.step()
        return {}

    options = {"schedulers": [scheduler]} if is_attached else {"state": {"scheduler": scheduler}}
    model = worker.attach(model, optimizer, evaluate=validate, **({} if kind.endswith("_own") else options))
    for step in worker.steps():
        signal_once(worker, stop_at)
        record(worker, step=step, lr=optimizer.param_groups[0]["lr"])
        update(model, optimizer, regression(4, step + 1000 * worker.rank).tensors)
        if kind in ("delegating_in_state", "delegating_own") or (kind == "main_in_state" and worker.is_main):
            scheduler.step()


def rate_by_hand(worker, kind, stop_at=None):
    """Compute a cyclic rate from the step, or a falling one from a counter, which `state` may contain."""
    (model, optimizer), counter = linear(), {"steps": 0}
    model = worker.attach(model, optimizer, state={"counter": counter} if kind == "saved" else None)
    for step in worker.steps():
        signal_once(worker, stop_at)
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + (step % 3 if kind == "cyclic" else counter["steps"]))
        counter["steps"] += 1
        record(worker, lr=optimizer.param_groups[0]["lr"])
        update(model, optimizer, regression(4, step + 1000 * worker.rank).tensors)


def own_loader(worker, kind, stop_at=None):
    """Read 8 batches in each epoch in the ways of ported scripts. Only some of these continue after a resume."""
    (model, optimizer), data, cursor = linear(), regression(32), {"batches": 0}
    sampler = DistributedSampler(data, worker.world_size, worker.global_rank)
    loader = DataLoader(data, 4, sampler=sampler)

    def epochs():
        skipped = worker.step % 8 if kind == "skips_ahead" else 0
        for epoch in itertools.count(worker.step // 8):
            sampler.set_epoch(epoch)
            yield from itertools.islice(loader, skipped, None)
            skipped = 0

    batches = worker.batches(loader) if kind == "handed_over" else epochs()
    model = worker.attach(model, optimizer, state={"cursor": cursor} if kind == "saved_cursor" else None)
    for step in worker.steps():
        signal_once(worker, stop_at)
        index = {"cursor": cursor["batches"] % 8, "saved_cursor": cursor["batches"] % 8, "by_step": step % 3}.get(kind)
        batch = next(batches) if index is None else data[4 * index : 4 * index + 4]
        cursor["batches"] += 1
        record(worker, targets=batch[1].flatten().tolist())
        if kind == "saved_cursor":  # as for per-sample gradients
            torch.vmap(torch.func.grad(lambda inputs: model(inputs).sum()))(batch[0])
        update(model, optimizer, (batch[0] + (kind == "augmented") * torch.rand(3), batch[1]))


class CountingLinear(nn.Linear):
    calls = 0

    def forward(self, inputs):
        self.calls += 1
        return super().forward(inputs)

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, state):
        self.calls = state


def restarting(worker, loses_checkpoint=False):
    """Halve the learning rate once, kill worker 1 once it has a checkpoint, and stop one step after its restart."""
    model = CountingLinear(3, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    decay, seen = lr_scheduler.ExponentialLR(optimizer, 0.5), []
    model = worker.attach(model, optimizer, state={"decay": decay, "seen": seen})
    has_restarted = worker.rank == 1 and (worker.run_dir / "signalled").exists()
    if has_restarted and loses_checkpoint:
        shutil.rmtree(worker.run_dir / "checkpoints/worker-1")
    for step in worker.steps():
        lr = optimizer.param_groups[0]["lr"]
        record(worker, has_restarted=has_restarted, lr=lr, seen=len(seen), calls=model.calls)
        update(model, optimizer, [torch.randn(4, size).double() for size in (3, 1)])
        if worker.every(10**9):
            decay.step()
        seen.append(step)
        if has_restarted:
            (worker.run_dir / "restarted").touch()
        if (worker.run_dir / "restarted").exists():
            os.kill(os.getpid(), signal.SIGTERM)
        elif all(any(worker.run_dir.glob(f"checkpoints/worker-{rank}/step-*.safetensors")) for rank in (0, 1)):
            signal_once(worker, 0, signal.SIGKILL, rank=1)
        time.sleep(0.01)


def own_data(worker, kind, stop_at=None):
    model, optimizer = linear()
    batch_size = 8 // worker.world_size if kind == "divided" else 4
    loader = DataLoader(regression(64, worker.global_rank), batch_size)
    batches = (batch for _ in itertools.count() for batch in loader)
    if kind == "early_batch":
        batches = worker.batches(regression(64), batch_size=4)
    if kind == "example_batch":
        next(batches := worker.batches(regression(64), batch_size=4))
    if kind == "same_loader":
        batches = (batch for _ in itertools.count() for batch in DataLoader(regression(64), 4))
    if kind == "global_rng":
        batches = ([torch.randn(4, size).double() for size in (3, 1)] for _ in itertools.count())
    if kind == "fixed_loader":
        batches = worker.batches(DataLoader(regression(64), 4, shuffle=True))
    if kind == "stream_by_rank":
        batches = worker.batches(Rows(regression(64, worker.global_rank)), batch_size=4)
    if kind == "late_world_size":
        batches = worker.batches(regression(64), batch_size=4)
        assert worker.world_size
    model = worker.attach(model, optimizer)
    prefetches = kind in ("global_rng", "early_batch")
    batch = next(batches) if prefetches else None
    for _ in worker.steps():
        signal_once(worker, stop_at)
        update(model, optimizer, batch or next(batches))
        batch = next(batches) if prefetches else None


class Rows(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def with_logging(worker):
    logging.basicConfig(level=logging.INFO, filename=worker.run_dir / "log.txt", format="%(message)s")
    logging.info("ready")
    logging.getLogger("gosgd").warning("a warning of ours")
    scheduled(worker, "restarts")


class Counting(IterableDataset):
    """An endless IterableDataset that saves and restores its position with `state_dict`."""

    next = 0

    def __iter__(self):
        while True:
            self.next += 1
            yield self.next - 1

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(torch.randperm(40).tolist())


class Unrepeatable(IterableDataset):
    def __iter__(self):
        return (int.from_bytes(os.urandom(6), "big") for _ in itertools.count())


def streaming(worker, kind, stop_at=None):
    stream = {"shuffled": Shuffled, "unrepeatable": Unrepeatable}.get(kind, Counting)()
    batches = worker.batches(stream, batch_size=2, per_process=False)
    model, optimizer = linear()
    generator = torch.Generator().manual_seed(worker.global_rank)
    state = {"generator": generator} | ({"stream": stream} if kind == "in_state" else {})
    model = worker.attach(model, optimizer, state=state)
    for _ in worker.steps():
        signal_once(worker, stop_at)
        record(worker, batch=next(batches).tolist(), number=torch.rand((), generator=generator).item())
        update(model, optimizer, [torch.randn(4, size).double() for size in (3, 1)])


def with_ema(worker):
    """Add 0.01 * (1 + rank) to each EMA weight per step, so that the mean over the workers is known."""
    model = nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(3)))
    ema = copy.deepcopy(model)
    for parameter in ema.parameters():
        nn.init.zeros_(parameter)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    worker.attach([ema, model], optimizer)
    for _ in worker.steps():
        update(model, optimizer, torch.randn(2, 4, 8))
        for parameter in ema.parameters():
            parameter.data.add_(0.01 * (1 + worker.rank))


def sampled_evaluation(worker):
    model, optimizer = linear()
    model = worker.attach(model, optimizer, evaluate=lambda model: {"sample": torch.rand(())})
    for _ in worker.steps():
        update(model, optimizer, [torch.randn(4, size).double() for size in (3, 1)])


def two_layers():
    return nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1)).double()


def compiled_block(worker, stop_at=None):
    model = two_layers()
    model[0] = torch.compile(model[0], backend="eager")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        signal_once(worker, stop_at)
        update(model, optimizer, regression(4).tensors)


def captured(worker):
    """Imitate a CUDA graph, which the emulator cannot capture: an alias of the weight stands for a captured address."""
    model, optimizer = linear(worker.device)
    graph = object.__new__(torch.cuda.CUDAGraph), model.weight.detach()
    model = worker.attach(model, optimizer)
    for _ in worker.steps():
        assert torch.equal(graph[1], model.weight)
        update(model, optimizer, [tensor.to(worker.device) for tensor in regression(4, worker.rank).tensors])
    record(worker, weight=graph[1].tolist())


class ImitatedGraph:
    """Like a CUDA graph of an Adam step, it holds only addresses, calls no hook, and changes no version counter."""

    def __init__(self, model, optimizer, batch):
        self._graph = object.__new__(torch.cuda.CUDAGraph)
        self._weights = {name: one.data.requires_grad_() for name, one in model.named_parameters()}
        self._model, self._batch, self._lr = copy.deepcopy(model), batch, optimizer.param_groups[0]["lr"]
        states = [optimizer.state[one] for one in model.parameters()]
        self._state = {key: [state[key] for state in states] for key in states[0]}

    def replay(self):
        weights, state = list(self._weights.values()), self._state
        outputs = torch.func.functional_call(self._model, self._weights, self._batch[0])
        gradients = list(torch.autograd.grad(mse_loss(outputs, self._batch[1]), weights))
        options = {"beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.0, "amsgrad": False, "maximize": False}
        with torch.no_grad():
            moments = state["exp_avg"], state["exp_avg_sq"], []
            adam(weights, gradients, *moments, state["step"], fused=True, lr=self._lr, **options)


def capture_step(model, optimizer, batch):
    """Warm up on a side stream, undo that training, and capture a whole step."""
    side_stream, current_stream = torch.cuda.Stream(), torch.cuda.current_stream()
    trained = [*model.parameters(), *(one for state in optimizer.state.values() for one in state.values())]
    saved, is_new = [one.detach().clone() for one in trained], not optimizer.state
    side_stream.wait_stream(current_stream)
    with torch.cuda.stream(side_stream):
        optimizer.zero_grad()
        mse_loss(model(batch[0]), batch[1]).backward()
        type(optimizer).step.__wrapped__(optimizer)  # without hooks, whose merges would be undone too
    current_stream.wait_stream(side_stream)
    for tensor, values in zip(trained, saved, strict=True):
        tensor.detach().copy_(values)
    for state in optimizer.state.values() if is_new else ():
        for tensor in state.values():
            tensor.zero_()
    if "STANDIN_GPUS" in os.environ:
        return ImitatedGraph(model, optimizer, batch)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):
        update(model, optimizer, batch)
    return graph


def whole_step_graph(worker, captures="never", stop_at=None, spoils_at=None):
    """Train with fused Adam and a scheduled learning rate, and replay the step from a CUDA graph once there is one."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).to(worker.device)
    lr = torch.tensor(0.02, device=worker.device)
    optimizer = torch.optim.Adam(model.parameters(), lr, fused=True, capturable=captures != "never")
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 20))
    batch = [tensor.float().to(worker.device) for tensor in regression(16).tensors]
    graph = capture_step(model, optimizer, batch) if captures == "before_attach" else None
    model = worker.attach(model, optimizer, schedulers=scheduler)
    if captures == "before_steps":
        graph = capture_step(model, optimizer, batch)
    recovered = worker.run_dir / "recovered"
    for steps_taken, step in enumerate(worker.steps()):
        signal_once(worker, stop_at)
        for static, tensor in zip(batch, regression(16, 1000 * worker.rank + step).tensors, strict=True):
            static.copy_(tensor)
        if captures == "in_loop" and graph is None and steps_taken == 2:
            graph = capture_step(model, optimizer, batch)
        if spoils_at is not None and worker.rank == 1:
            if steps_taken == spoils_at:
                batch[1].fill_(float("nan"))
            if steps_taken == spoils_at + 25:
                recovered.touch()
        elif spoils_at is not None and not recovered.exists():  # stay in the job to supply the weights
            time.sleep(0.1)
        if graph is None:
            update(model, optimizer, batch)
        else:
            graph.replay()
        time.sleep(0.005)  # keeps asynchronous workers together


def recurrent(worker, stop_at=None):
    """Train an LSTM, and pack its weights in some steps, as scripts for `DataParallel` do."""
    torch.manual_seed(0)
    model = nn.LSTM(3, 4, 2).double().to(worker.device)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02, fused=True)
    model = worker.attach(model, optimizer)
    for step in worker.steps():
        signal_once(worker, stop_at)
        if step % 4 == 3:
            model.flatten_parameters()
        inputs, targets = (tensor.to(worker.device) for tensor in regression(8, 1000 * worker.rank + step).tensors)
        update(lambda inputs: model(inputs)[0].sum(1, keepdim=True), optimizer, (inputs, targets))


def sees_weights(worker, exchange=True, used=None, overwrite_at=None, in_closure=False):
    """Record the weight in each micro-batch. The gradient is the constant -(rank + 1), and the learning rate is 1."""
    model = nn.Linear(1, 1, bias=False).double().to(worker.device)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    model = worker.attach(model, optimizer, evaluate=lambda model: {"weight": model.weight.item()})
    inputs = torch.full((1,), -(worker.rank + 1.0), dtype=torch.float64, device=worker.device)

    def accumulate():
        optimizer.zero_grad()
        seen = []
        for weight in itertools.islice(worker.micro_batches(exchange=exchange), used):
            output = model(inputs).sum()
            (weight * output).backward()
            seen.append(output.detach() / inputs)
        record(worker, seen=torch.cat(seen).tolist())

    for step in worker.steps():
        if step == overwrite_at:
            model.weight.data.fill_(-1000)
        if in_closure:
            optimizer.step(accumulate)
        else:
            accumulate()
            optimizer.step()
