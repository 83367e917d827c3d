"""Downpour: workers fetch a central variable w~ and push the sum of their updates (Dean et al. 2012).

Before every n_fetch-th local step w_m <- w~. After every n_push-th w~ <- w~ + server_lr a_m and a_m <- 0, where a_m is
the sum of the updates of worker m since its last push. With the default server_lr = 1 / M, w~ moves by the mean of the
M workers' updates. The thesis adds them up, which moves w~ M times as far as one worker.
"""

import contextlib
import math
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from gosgd.gossip.communication.queue.copy_backends import GpuBackend
from gosgd.gossip.communication_matrices import CENTER, Copy, PushAccumulator, Schedule, ServerMixing
from gosgd.gossip.methods.base import METHODS
from gosgd.gossip.methods.server_based import ServerBased, ServerBasedConfig
from gosgd.utils.atomic_files import make_private_dir
from gosgd.utils.guarded_folders import check_folder_of


class DownpourConfig(ServerBasedConfig):
    """Options of `downpour`, asynchronous SGD with a parameter server.

    Attributes:
        n_fetch: a worker copies the central weights before every n_fetch-th step, beginning with the first.
        n_push: a worker adds its accumulated updates to the central weights after every n_push-th step. Pushing more
            often than fetching makes the fetched weights less stale.
        server_lr: the factor on each pushed update. `auto` is 1 / workers, which averages the workers' updates. 1 sums
            them, as in the thesis, and needs a lower learning rate.
    """

    method: Literal["downpour"] = "downpour"
    n_fetch: int = Field(default=10, ge=1)
    n_push: int = Field(default=5, ge=1)
    server_lr: Annotated[float, Field(gt=0)] | Literal["auto"] = "auto"
    earlier_values: ClassVar[dict[str, Any]] = {"server_lr": 1.0, "n_push": 10}
    live_difference: ClassVar[str] = (
        "a live worker fetches at the end of a step, after its own push; a simulated one at the start of the next step,"
        " after all pushes"
    )

    def update_factor(self, workers: int) -> float:
        """Return `server_lr` with `auto` resolved."""
        return 1 / workers if self.server_lr == "auto" else self.server_lr

    def buffer_share(self, workers: int) -> float:
        """Return the weight of a pushed buffer, such as a BatchNorm statistic, in the server's moving average.

        A pushed statistic still contains much of the fetched one, so with the weight 1 / M the average lags several
        rounds behind the parameters. With the weight 1, it would describe the data of a single worker. 1 / sqrt(M)
        balances lag and noise. The sum of the thesis keeps the plain mean, so that its results can be reproduced.
        """
        return 1 / workers if self.server_lr == 1 else 1 / math.sqrt(workers)

    def exchanges(self, workers: int) -> Schedule:
        """Return the fetch and push schedule. The first fetch precedes the first step."""
        return [
            ServerMixing(
                "a fetch of worker 1 (a push adds its updates to w~)",
                lambda worker: Copy(worker, CENTER),
                Fraction(1, self.n_fetch),
                before=True,
                offset=self.n_fetch - 1,
            ),
            ServerMixing(
                "a push of worker 1",
                lambda worker: PushAccumulator(CENTER, workers + worker, self.update_factor(workers)),
                Fraction(1, self.n_push),
            ),
        ]

    def copies(self, dimension: int) -> float:
        """Return the extra memory in model copies: the last pushed weights and a buffer for server requests."""
        return 2.0

    @classmethod
    def at_rate(cls, rate: float) -> dict[str, Any]:
        return {"n_fetch": round(1 / rate), "n_push": round(1 / rate)}


@METHODS.register(DownpourConfig)
class Downpour(ServerBased):
    """Downpour SGD: workers push accumulated updates to a parameter server and fetch its weights.

    Only parameters are accumulated. Floating-point buffers (batch-norm statistics) are not sums of updates: a fetch
    copies the central ones, and a push merges the worker's into them; see `DownpourConfig.buffer_share`.
    """

    Options = DownpourConfig
    options: DownpourConfig

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # The update to push is computed as the weights minus this copy, so no per-step accumulation is needed.
        self._update_baseline = self.flat.vector.clone()
        self._has_unpushed_updates = False
        self._may_have_marker = True
        self._push_count = self._fetch_count = 0
        self._backend: GpuBackend | None = None

    def _enter(self, steps: int, fresh: bool) -> None:
        super()._enter(steps, fresh or steps % self.options.n_fetch == 0)
        self._update_baseline.copy_(self.flat.vector)
        if "updates" in self._loaded and self._server_lacks_loaded_updates(steps):
            self._update_baseline.sub_(self._loaded["updates"].to(self._update_baseline.device))
            self._has_unpushed_updates = True

    def _server_lacks_loaded_updates(self, steps: int) -> bool:
        """Newer central weights may include the updates, unless a marker says that no push followed the checkpoint."""
        if self._loaded.get("updates_version", self._loaded.get("version")) == self.client.version:
            return True
        return self._marker is not None and self._marker.exists() and self._marker.read_text() == str(steps)

    @property
    def _marker(self) -> Path | None:
        """Holds the step of a checkpoint, as long as the server has not received its updates."""
        folder = self.resumption.server_folder
        return None if folder is None else folder / f"unpushed-{self.me.rank}"

    def _remove_marker(self) -> None:
        if self._marker is not None and self._may_have_marker:
            with contextlib.suppress(OSError):
                check_folder_of(self._marker)
                self._marker.unlink()
        self._may_have_marker = False

    def step(self) -> None:
        self.count_step()
        self._has_unpushed_updates = True
        self.client.finish_flush(wait=False)
        push_due = self.steps % self.options.n_push == 0
        fetch_due = self.steps % self.options.n_fetch == 0
        # Check for divergence before fetches too: a fetch would hide NaN weights but leave NaNs in the unpushed update.
        if (push_due or fetch_due) and not self._may_send():
            return
        if push_due and not fetch_due and self._can_push_in_background():
            self._start_push()
        elif push_due:
            self._push()
        if fetch_due:
            self._fetch()

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        adopted = super()._adopt_loads(loads, is_last)
        for span in (self.flat.spans[index] for index in adopted):
            self._update_baseline[span] = self.flat.vector[span]
        return adopted

    def _take_update(self) -> Tensor:
        """Turn the baseline into the vector to push."""
        self.client.finish_flush()
        weights, parameter_numel = self.flat.vector, self.flat.parameter_size
        update = self._update_baseline.neg_().add_(weights)
        update[parameter_numel:].copy_(weights[parameter_numel:])
        for span in self.flat.untrained.values():  # these are averaged, whatever the server's learning rate
            update[span].div_(self.job.workers * self.options.update_factor(self.job.workers))
        return update

    def _unscale(self, update: Tensor) -> Tensor:
        for span in self.flat.untrained.values():
            update[span].mul_(self.job.workers * self.options.update_factor(self.job.workers))
        return update

    def _push(self) -> None:
        weights, parameter_numel, workers = self.flat.vector, self.flat.parameter_size, self.job.workers
        server_lr, buffer_share = self.options.update_factor(workers), self.options.buffer_share(workers)
        update = self._take_update()
        version = self.client.flush(update, buffer_share, server_lr)
        if version is None:  # cancelled by a stop signal: the updates are kept
            self._unscale(update).neg_().add_(weights)
            return
        self._update_baseline.copy_(weights)
        self._has_unpushed_updates = False
        self._count_push(self.steps)
        self.tracer.write_back("flush", at=version, parameters=parameter_numel, share=buffer_share, server_lr=server_lr)

    def _count_push(self, step: int) -> None:
        self._remove_marker()
        self._push_count += 1
        self._last_sent_step = step

    def _can_push_in_background(self) -> bool:
        """A trace and a simulation need the moment of the push. On a CPU, the thread would compete with training."""
        return self._streams is not None and not self.tracer.on and not self.job.clock.simulated

    def _start_push(self) -> None:
        """Push while the GPU goes on with the next steps, which do not depend on the server's answer."""
        assert self._streams is not None
        weights, workers = self.flat.vector, self.job.workers
        self._backend = self._backend or GpuBackend(self._streams)
        copied = self._backend.copy_now(self.client.buffer, self._take_update())
        self._update_baseline.copy_(weights)
        self._has_unpushed_updates = False

        def wait_for_copy() -> None:
            assert copied is not None
            torch.accelerator.set_device_index(weights.device.index)  # a new thread would otherwise open GPU 0
            copied.synchronize()

        def keep_update() -> None:
            parameters = slice(self.flat.parameter_size)
            self._update_baseline[parameters] -= self._unscale(self.client.buffer.to(weights.device))[parameters]
            self._has_unpushed_updates = True

        server_lr, buffer_share = self.options.update_factor(workers), self.options.buffer_share(workers)
        note_push = partial(self._count_push, self.steps)
        self.client.start_flush(buffer_share, server_lr, wait_for_copy, note_push, keep_update)

    def _fetch(self) -> None:
        version = self.client.fetch()
        if version is None:
            return
        weights = self.flat.vector
        self._update_baseline.sub_(weights)
        weights.copy_(self.client.buffer)
        self._update_baseline.add_(weights)
        self._fetch_count += 1
        self.tracer.write_back("fetch", at=version)

    def _finish(self) -> None:
        self.client.finish_flush()
        if self._has_unpushed_updates:
            self._push()

    def stats(self) -> dict[str, float | None]:
        sent_bytes = (self._push_count + self._fetch_count) * self.flat.vector.nbytes
        return {"pushes": self._push_count, "fetches": self._fetch_count, "sent_bytes": sent_bytes} | super().stats()

    def state_dict(self) -> dict[str, Any]:
        """Return the central weights and the updates that this worker has not pushed yet."""
        state = super().state_dict() | {name: getattr(self.options, name) for name in self.options.earlier_values}
        if not (self._joined and self._has_unpushed_updates):
            return state
        if self._marker is not None:
            self._may_have_marker = True
            with contextlib.suppress(OSError):  # the checkpoint reports a full disk
                make_private_dir(self._marker.parent)
                self._marker.write_text(str(self.steps))
        return state | {"updates": self.flat.vector - self._update_baseline, "updates_version": self.client.version}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`, and continue as it began unless this exchange was given other options."""
        state = dict(state)
        stored = {name: state.pop(name, earlier) for name, earlier in self.options.earlier_values.items()}
        super().load_state_dict(state)
        kept = {name: value for name, value in stored.items() if name not in self.options.model_fields_set}
        self.options = self.options.model_copy(update=kept)
