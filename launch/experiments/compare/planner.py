"""Chooses the settings of each row of a comparison for the cluster, and predicts its step time."""

import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from gosgd.configs.loader import LoadedConfig, with_values
from gosgd.gossip.compression.ddp_options import PowerSGDOptions
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.simulation.options import COMPUTATION_KEYS, count_shapes
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.launch.experiments.compare.rows import (
    ASYNC_DILOCO,
    DDP,
    DDP_ACCUMULATION,
    DDP_BF16,
    DEFAULT,
    DEFAULT_ROWS,
    GOSGD,
    LATE_POWERSGD,
    METHOD_NAMES,
    ONE_GPU,
    ONE_NODE,
    PERSYN,
    POWERSGD,
    THIS_JOB,
    WITH_ACCUMULATION,
    WITH_FULL_BATCH,
    Row,
    duration_settings,
)
from gosgd.launch.experiments.explain.advice import gosgd_settings, persyn_settings
from gosgd.launch.experiments.explain.cluster_view import mean_compute_s
from gosgd.launch.experiments.explain.recommendation import describe
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.launch.jobs.cluster_prediction import step_cost
from gosgd.launch.jobs.prediction.asynchronous import job_step_s
from gosgd.launch.jobs.prediction.dry_run import DryRun, StepCost
from gosgd.launch.jobs.prediction.placeholder_weights import trained_part
from gosgd.trainers.config import RunConfig, get_method_options
from gosgd.utils.errors import UserError

_AMOUNTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64)
"""The ranks of PowerSGD, the batches per step of gradient accumulation, and the factors on a server's period."""
_KEPT_STEPS = 2 / 3
"""A row gets the highest rank or the most accumulation that leaves it this share of the steps of the lowest.

In the recipe `slow_cluster`, that rank ends with a lower loss than half or twice the rank in the same time.
"""
FIRST_COMPRESSED_STEP = 2
_ASSUMED_WARMUP = 0.1
"""The share of the steps that PyTorch's documentation suggests to train before PowerSGD starts."""
_MAX_SAMPLED_STEPS = 2000
_MOST_PROCESSES, _MOST_MULTIPLIED = 32, 8
"""A loop without `worker.micro_batches` accumulates on up to this many processes, or with up to this larger a batch."""
_SERVER_PERIODS = {"easgd": ("tau",), "downpour": ("n_fetch", "n_push")}


def warmup_steps(job: RunConfig, steps: int) -> int:
    """Return the warm-up of a built-in schedule, or an estimate for a loop or a custom schedule."""
    schedule = getattr(job.optimizer, "schedule", None)
    return int(getattr(schedule, "warmup", 0 if schedule is None and job.loop is None else _ASSUMED_WARMUP * steps))


def one_gpu_settings(job: RunConfig, slowdown: float = 1) -> Settings:
    """Return the settings that leave the fastest GPU of a job alone, with `slowdown` times its batch."""
    assert job.simulate is not None
    settings: Settings = {"exchange": {"method": "none"}, "run.workers": 1, "simulate.bandwidth": None}
    step_time = job.simulate.step_time
    if isinstance(step_time, list) or slowdown != 1:
        fastest_s = min(step_time) if isinstance(step_time, list) else mean_compute_s(job, job.simulate)
        settings["simulate.step_time"] = slowdown * fastest_s
    return settings | ({"train.replicate": 1} if job.train.replicate > 1 else {})


class JobTraits(NamedTuple):
    """What planning needs to know about a job beyond its configuration.

    Attributes:
        layout: the settings that merge each node's GPUs into one worker, for the methods with local steps.
        solo_slowdown: how much larger the batch of a GPU becomes if it is the only one.
        real_steps: the real job's steps, if `--shrink` has changed them.
        model_bytes, buffer_bytes: the sizes of the real model without modules such as an EMA, and of its buffers.
        can_accumulate: whether the job follows `train.grad_accum_steps`.
        can_divide_batches: whether `balanced_sync` can choose the samples of each worker.
        batch_key: the key with which one process computes the same gradient as several do, if there is one.
        stretch: the settings with which any number of steps runs through the job's schedule; empty if it scales.
    """

    layout: Settings = {}  # noqa: RUF012
    solo_slowdown: float = 1
    real_steps: int | None = None
    model_bytes: float | None = None
    buffer_bytes: int | None = None
    can_accumulate: bool = True
    can_divide_batches: bool = True
    batch_key: str | None = None
    stretch: Settings = {}  # noqa: RUF012


class Planner:
    """Plans the rows of a job that has `train.steps` and a `simulate` section. `flat` has the trained model's weights.

    Attributes:
        optimizer_settings: what all rows change about the job's optimizer.
        real_bytes: the size of all exchanged tensors in the real job.
        model_bytes: the part of them that DDP sends.
    """

    def __init__(self, job: LoadedConfig[RunConfig], flat: FlatParameters, traits: JobTraits) -> None:
        self.job, self.flat, self.traits = job, flat, traits
        run, self.trained = job.config, trained_part(flat)
        assert run.simulate is not None and run.train.steps is not None
        self.steps, self.simulate = run.train.steps, run.simulate
        self._trained_share = self.trained.vector.nbytes / flat.vector.nbytes
        self.real_bytes = run.simulate.model_bytes or flat.vector.nbytes
        self.model_bytes = traits.model_bytes or self._trained_share * self.real_bytes
        self._real_shapes = run.simulate.model_shapes or _widened_shapes(self.trained, self.model_bytes)
        self.width, self.real_width = _width(count_shapes(self.trained.parameters)), _width(self._real_shapes)
        self.real_steps = traits.real_steps or self.steps
        self.optimizer_settings: Settings = {}
        dry_run = DryRun(run, FullySyncConfig(), run.simulate, flat)
        self.budget_s = self.steps * job_step_s(dry_run.mean_step_s)
        compute_s = mean_compute_s(run, run.simulate)
        self.cluster, self._stragglers = describe(dry_run, min(dry_run.link_bytes_per_s()) * compute_s)
        self._gpus = run.run.workers * run.train.replicate
        self._layout = traits.layout if self.cluster.has_slow_link else {}
        self._costs: dict[str, StepCost] = {}
        self._own_name = ""

    def rows(self, selected: Sequence[str]) -> list[Row]:
        """Return the selected rows at equal time."""
        method = self.job.config.exchange.method
        self._own_name = METHOD_NAMES.get(method, method.rpartition(":")[2])
        if self._own_name in (*DEFAULT_ROWS, *selected):
            self._own_name += " (as configured)"
        rows = self._default_rows() if DEFAULT in selected else []
        return rows + [self.row(self._own_name if name == THIS_JOB else name) for name in selected if name != DEFAULT]

    def _default_rows(self) -> list[Row]:
        """Return all rows that apply to the job and differ from each other."""
        rows = [row for row in map(self.row, DEFAULT_ROWS) if self._applies(row)]
        alone = ONE_NODE if ONE_NODE in (row.method for row in rows) else ONE_GPU
        full = self.row(next(name for name, base in WITH_FULL_BATCH.items() if base == alone))
        if any(full.outruns(row) and not any(other.outruns(row) for other in rows) for row in rows):
            rows.append(full)
        own = self.row(self._own_name)
        *exchanges, own_exchange = (with_values(self.job, row.settings).config.exchange for row in (*rows, own))
        return rows if own_exchange in exchanges else [own, *rows]

    def _applies(self, row: Row) -> bool:
        conditions: dict[str, bool] = {
            DDP_ACCUMULATION: row.batches > self._gpus,
            LATE_POWERSGD: self.cluster.has_slow_link and row.powersgd.get("start_step", 0) > FIRST_COMPRESSED_STEP,
            ONE_NODE: self.cluster.hosts > 1 and self.cluster.gpus > 1,
        }
        return conditions.get(row.method, True)

    def row(self, method: str, factor: float = 1) -> Row:
        """Return a row with `factor` times the budget."""
        budget_s = factor * self.budget_s
        if method in (ONE_GPU, ONE_NODE, *WITH_ACCUMULATION, *WITH_FULL_BATCH):
            return self._with_shortcut(self._alone(method, budget_s))
        if method in (POWERSGD, LATE_POWERSGD):
            return self._with_shortcut(self._best_powersgd(method, budget_s))
        if method == DDP_ACCUMULATION:
            amounts = self.accumulations() if self.cluster.has_slow_link else [1]
            bfloat16 = self._ddp(compress="bfloat16")
            rows = (self._all_gpus(method, bfloat16, budget_s, amount) for amount in amounts)
            return self._with_shortcut(_most_that_fits(rows))
        settings = self._settings(method)
        if settings["exchange"]["method"] == "fully_sync":
            return self._with_shortcut(self._all_gpus(method, settings, budget_s))
        if method != self._own_name and settings["exchange"]["method"] in _SERVER_PERIODS:
            return self._with_server(method, settings, budget_s)
        return self._predicted(method, settings, budget_s)

    def variant(self, row: Row) -> Settings:
        """Return the settings with which a row is trained here."""
        settings = row.settings | row.shortcut | self.optimizer_settings
        key, stretch = self.traits.batch_key, self.traits.stretch
        if key and (gpus := settings.get("train.replicate", self.job.config.train.replicate)) > 1:
            # The layout has already multiplied a built-in batch size, which is that of a worker.
            batch = {key: gpus * self._batch_size()} if self.job.config.loop else {}
            settings |= {"train.replicate": 1, "simulate.gpus_per_worker": gpus} | batch
        return settings | duration_settings(self.job.config, row.steps, scales_schedule=not stretch) | stretch

    def real_rank(self, rank: int) -> int:
        """Return a rank of PowerSGD in proportion to the real model's width."""
        return max(1, round(rank * self.real_width / self.width))

    def factor_for_all_samples(self, method: str) -> float:
        """Return the factor on the budget in which one GPU or one node draws as many samples as the job."""
        row = self._alone(method, self.budget_s)
        return self.steps * row.step_s * self._gpus / row.batches / self.budget_s

    def _batch_size(self) -> int:
        """Return the job's value of `batch_key`."""
        run = self.job.config
        return run.train.batch_multiplier if run.loop else getattr(run.data, "batch_size", 0)

    def _size_for_ddp(self, model_bytes: float) -> str:
        """Return the `simulate.model_size` at which the trained tensors have this size, whatever that of the others."""
        return f"{round(model_bytes / self._trained_share)}B"

    def accumulations(self) -> Sequence[int]:
        """Return the numbers of batches per step that can be trained here on all GPUs."""
        run = self.job.config
        if self.traits.can_accumulate:
            return _AMOUNTS
        if run.loop is None or self.traits.solo_slowdown != run.train.replicate:  # more workers would share the batch
            return [1]
        most = _MOST_MULTIPLIED if self.traits.batch_key else max(1, _MOST_PROCESSES // self._gpus)
        return [amount for amount in _AMOUNTS if amount <= most]

    def _settings(self, method: str) -> Settings:
        if method == self._own_name:
            exchange = dict(self.job.data["exchange"])
            if isinstance(hook := _hook_of(self.job.config), PowerSGDOptions):
                exchange["compress"] = hook.model_dump(exclude_defaults=True) | {"rank": hook.rank}
            return {"exchange": ({"orthogonalize": False} if exchange["method"] == "async_diloco" else {}) | exchange}
        if method in (DDP, DDP_BF16):
            return self._ddp(compress="bfloat16") if method == DDP_BF16 else self._ddp()
        cluster = self.cluster._replace(gpus_per_worker=self.cluster.gpus) if self._layout else self.cluster
        exchange = {
            GOSGD: gosgd_settings(cluster),
            PERSYN: persyn_settings(cluster, self._stragglers),
            ASYNC_DILOCO: {"method": "async_diloco", "orthogonalize": False},  # all rows have the same optimizer
        }.get(method, {"method": next((key for key, name in METHOD_NAMES.items() if name == method), method)})
        return {"exchange": exchange} | ({} if exchange["method"] == "balanced_sync" else self._layout)

    def _ddp(self, **options: object) -> Settings:
        run = self.job.config
        if run.train.find_unused_parameters or getattr(run.exchange, "find_unused_parameters", False):
            options["find_unused_parameters"] = True
        return {"exchange": {"method": "fully_sync", **options}}

    def _with_server(self, method: str, settings: Settings, budget_s: float) -> Row:
        """Return the row with the default periods, or with longer ones if its workers would wait for the server."""
        exchange = settings["exchange"]
        defaults = with_values(self.job, settings).config.exchange
        best = None
        for amount in _AMOUNTS:
            periods = {key: amount * getattr(defaults, key) for key in _SERVER_PERIODS[exchange["method"]]}
            row = self._predicted(method, settings | {"exchange": exchange | periods}, budget_s)
            if best is None or row.steps >= min(periods.values()):  # otherwise the server would never get an update
                best = row
            if row.steps >= _KEPT_STEPS * self.steps:
                break
        assert best is not None
        return best

    def _alone(self, method: str, budget_s: float) -> Row:
        """Return the row of the fastest GPU or node. With accumulation, it keeps the job's steps or its batch."""
        run, gpus = self.job.config, self.cluster.gpus
        base = (WITH_ACCUMULATION | WITH_FULL_BATCH).get(method, method)
        if base == ONE_GPU:
            settings, batches = one_gpu_settings(run, self.traits.solo_slowdown), self.traits.solo_slowdown
        else:
            workers = gpus // run.train.replicate
            slowdown = max(1, self.traits.solo_slowdown / gpus)
            settings, batches = self._ddp() | {"run.workers": workers, "simulate.bandwidth": None}, gpus * slowdown
            if isinstance(self.simulate.step_time, list) or slowdown != 1:
                times = self._compute_times({})
                nodes = [times[first : first + workers] for first in range(0, len(times) - workers + 1, workers)]
                settings["simulate.step_time"] = [slowdown * seconds for seconds in min(nodes, key=max)]
        row = self._predicted(method, settings, budget_s)
        amount = self._gpus // round(batches)
        if method in WITH_ACCUMULATION:
            amount = min(math.floor(budget_s / row.step_s / self.steps + 0.1), amount)
        if method == base or amount < 2:
            return replace(row, method=base, batches=batches)
        row = self._predicted(method, settings | self._accumulation(settings, amount), budget_s)
        return replace(row, batches=amount * batches, accumulation=amount)

    def _all_gpus(self, method: str, settings: Settings, budget_s: float, accumulation: int = 1) -> Row:
        if accumulation > 1:
            settings = settings | self._accumulation(settings, accumulation)
        row = Row(method, settings, budget_s, self.budget_s / self.steps, max_steps=2 * self.steps)
        row = self._timed_for_real_shapes(row) if row.powersgd else self._predicted(method, settings, budget_s)
        return replace(row, max_steps=2 * self.steps, batches=accumulation * self._gpus, accumulation=accumulation)

    def _accumulation(self, settings: Settings, amount: int) -> Settings:
        """Return the settings for `amount` batches per step, whose random delays partly cancel out."""
        jitter = math.sqrt(math.log1p(math.expm1(self.simulate.jitter**2) / amount))
        times = [amount * seconds for seconds in self._compute_times(settings)]
        changes: Settings = {"simulate.step_time": times if len(set(times)) > 1 else times[0]}
        changes["simulate.jitter"] = round(jitter, 4)
        if self.traits.can_accumulate or self.job.config.loop:
            changes["train.grad_accum_steps"] = amount * self.job.config.train.grad_accum_steps
        return changes

    def _compute_times(self, settings: Settings) -> list[float]:
        """Return each worker's mean time for a step, without jitter, orthogonalization and its own all-reduce."""
        plain = {"simulate.jitter": 0, "simulate.intra_node_bandwidth": None, "simulate.orthogonalize_time": 0}
        run = with_values(self.job, settings | plain).config
        assert run.simulate is not None
        return [round(float(one), 9) for one in DryRun(run, FullySyncConfig(), run.simulate, self.flat).mean_step_s]

    def _best_powersgd(self, method: str, budget_s: float) -> Row:
        def candidate(rank: int, accumulation: int = 1, name: str = POWERSGD) -> Row:
            compress: Settings = {"name": "powersgd", "rank": rank}
            compress |= {"dtype": "bfloat16"} if self.cluster.has_slow_link else {}
            return self._all_gpus(name, self._ddp(compress=compress), budget_s, accumulation)

        row = _most_that_fits(map(candidate, _AMOUNTS))
        if row.powersgd["rank"] == 1:  # even the lowest rank may wait for the link
            row = _most_that_fits(candidate(1, amount) for amount in self.accumulations())
        return candidate(row.powersgd["rank"], row.accumulation, method)

    def _timed_for_real_shapes(self, row: Row) -> Row:
        """Time a PowerSGD row with the real model's rank, and with the real job's share of uncompressed steps."""
        start_step = row.powersgd.get("start_step", FIRST_COMPRESSED_STEP)
        share = start_step / self.real_steps if start_step > FIRST_COMPRESSED_STEP else 0.0
        if row.method == LATE_POWERSGD:
            share = warmup_steps(self.job.config, self.steps) / self.steps
        share = min(1.0, share)
        fixed_steps = 0.0 if share else FIRST_COMPRESSED_STEP * min(1, self.steps / self.real_steps)

        def with_options(**options: int) -> Settings:
            return row.settings | {"exchange": row.settings["exchange"] | {"compress": row.powersgd | options}}

        rank = row.powersgd["rank"]
        exact = self._cost(with_options(rank=1), steps=1)
        later = self._cost(with_options(rank=self.real_rank(rank)), steps=None)
        same_rank = self._cost(with_options(rank=min(rank, self.real_rank(rank))), steps=None)
        extra_s = exact.step_s - later.step_s
        timed = replace(row, step_s=later.step_s + share * extra_s, warmup_s=fixed_steps * extra_s)
        exact_share = min(1.0, share + fixed_steps / timed.steps)

        def mean(first: float, other: float) -> float:
            return exact_share * first + (1 - exact_share) * other

        step_s = mean(exact.step_s, later.step_s)
        start_step = max(FIRST_COMPRESSED_STEP, round(share * timed.steps))
        return replace(
            timed,
            settings=with_options(start_step=start_step) if share else row.settings,
            shortcut=_timed_as(step_s),
            sent_bytes=mean(exact.node_bytes, later.node_bytes),
            same_rank_share=mean(exact.step_s, same_rank.step_s) / step_s,
        )

    def _with_shortcut(self, row: Row) -> Row:
        """Let one process train on a synchronous row's global batch, or two if the row has a communication hook."""
        job, run, key = self.job.config, with_values(self.job, row.settings).config, self.traits.batch_key
        # A larger batch than the job's might not fit into memory.
        keeps_accumulation = self.traits.can_accumulate and run.run.workers * row.accumulation > job.run.workers
        batches = run.run.workers * (1 if keeps_accumulation else row.accumulation)
        steps = run.train.grad_accum_steps if keeps_accumulation else job.train.grad_accum_steps
        shortcut = _timed_as(row.step_s) | row.shortcut | {"train.grad_accum_steps": steps}
        workers = 2 if row.settings["exchange"].get("compress") else 1
        batch_size, remainder = divmod(self._batch_size() * batches, workers)
        if key and not remainder and batches * run.train.replicate > 2:
            return replace(row, shortcut=shortcut | {"run.workers": workers, "train.replicate": 1, key: batch_size})
        if row.accumulation == 1 or self.traits.can_accumulate:
            # A simulated run would scale the model and its EMA alike, and count the EMA's batch statistics.
            has_ema = self.flat.untrained and run.exchange.method != "none"
            return replace(row, shortcut=_timed_as(row.step_s) | row.shortcut) if has_ema else row
        # Workers whose gradients are averaged compute the same updates as the accumulation that the user would add.
        exchange = self._ddp() if run.exchange.method == "none" else {}
        return replace(row, shortcut=shortcut | exchange | {"run.workers": batches})

    def _predicted(self, method: str, settings: Settings, budget_s: float) -> Row:
        try:
            cost = self._cost(settings, self.steps)
        except UserError:  # a custom rule has no cost model, so its first run measures the step time
            return Row(method, settings, budget_s, self.budget_s / self.steps)
        return Row(method, settings, budget_s, cost.step_s, sent_bytes=cost.node_bytes)

    def _cost(self, settings: Settings, steps: int | None) -> StepCost:
        """Predict the mean step of a run. For PowerSGD, one step is uncompressed, and None means the later ones."""
        settings = settings | self.optimizer_settings
        if (key := repr((settings, steps))) not in self._costs:
            run = with_values(self.job, settings).config
            run = run.model_copy(update={"train": run.train.model_copy(update={"steps": steps})})
            exchange = get_method_options(run)
            simulate = run.simulate or self.simulate
            if simulate.model_size:
                simulate = simulate.model_copy(update={"model_shapes": self._real_shapes} | self._timed_size(run))
            dry_run = DryRun(run, exchange, simulate, self.flat)
            if run.exchange.method == "none":  # each worker takes all its steps, so the slowest one counts
                dry_run.compute(range(0, self.steps, 1 + self.steps // _MAX_SAMPLED_STEPS))
                self._costs[key] = StepCost(0.0, dry_run.end_time() / self.steps)
            else:
                self._costs[key] = step_cost(dry_run, exchange)
        return self._costs[key]

    def _timed_size(self, run: RunConfig) -> Settings:
        """Return the size for DDP. PowerSGD takes all that the shapes leave of it for buffers, which it sends whole."""
        if not isinstance(_hook_of(run), PowerSGDOptions):
            return {"model_size": self._size_for_ddp(self.model_bytes)} if run.exchange.method == "fully_sync" else {}
        vector, real, own = self.trained.vector, self._real_shapes, count_shapes(self.trained.parameters)
        buffer_bytes = self.traits.buffer_bytes
        if buffer_bytes is None:  # statistics grow with the number of channels
            buffer_bytes = vector[self.trained.parameter_size :].nbytes * _total(real, 1) // _total(own, 1)
        return {"model_size": self._size_for_ddp(_total(real, 2) * vector.itemsize + buffer_bytes)}


def _total(shapes: dict[str, int], dimensions: int) -> int:
    """Return the number of rows in all tensors, or with both dimensions that of elements."""
    return sum(count * math.prod(map(int, shape.split("x")[:dimensions])) for shape, count in shapes.items())


def _hook_of(run: RunConfig) -> object:
    return run.exchange.hook_options() if isinstance(run.exchange, FullySyncConfig) else None


def _width(shapes: dict[str, int]) -> int:
    """Return the shorter side of the matrix that holds the median weight, which is a transformer's hidden size."""
    sides = [(sorted(map(int, shape.split("x"))), count) for shape, count in shapes.items()]
    weights = sorted((short, short * long * count) for (short, long), count in sides if short > 1)
    half = sum(numel for _, numel in weights) / 2
    totals = itertools.accumulate(numel for _, numel in weights)
    return next((short for (short, _), total in zip(weights, totals, strict=True) if total >= half), 1)


def _widened_shapes(flat: FlatParameters, nbytes: float) -> dict[str, int]:
    """Estimate the shapes of a model of which only the size is known, as if its depth had grown like its width."""
    depth = max(1, int((nbytes / flat.vector.nbytes) ** (1 / 3)))
    factor = math.sqrt(nbytes / flat.vector.nbytes / depth)
    shapes = ([*(max(1, int(side * factor)) for side in one.shape[:2]), *one.shape[2:]] for one in flat.parameters)
    counts = count_shapes(torch.empty(shape, device="meta", requires_grad=True) for shape in shapes)
    return {shape: depth * count for shape, count in counts.items()}


def _timed_as(step_s: float) -> Settings:
    """Return the simulation in which each step takes this long, including all that its method adds."""
    free = {"bandwidth": None, "intra_node_bandwidth": None, "latency": 0, "jitter": 0}
    free |= dict.fromkeys(COMPUTATION_KEYS, 0)
    return {f"simulate.{key}": value for key, value in (free | {"step_time": float(f"{step_s:.9g}")}).items()}


def _most_that_fits(rows: Iterable[Row]) -> Row:
    """Return the last of ever slower rows that keeps enough of the first one's steps, or all that it may take."""
    candidates = iter(rows)
    first = best = next(candidates)
    for row in candidates:
        is_much_slower = _KEPT_STEPS * row.step_s > first.step_s or row.steps == 1  # a single step may not fit at all
        if is_much_slower and row.steps < row.max_steps:
            break
        best = row
    return best
