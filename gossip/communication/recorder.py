"""Records where a worker's time goes and to whom it sends, in real and in simulated time."""

import contextlib
import time
from collections import defaultdict, deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch.autograd import Variable

from gosgd.gossip.weights.weight_means import all_reduce_bytes

Activity = Literal["compute", "data", "exchange", "evaluation", "checkpoint", "other"]
SERVER = "server"
TIMELINE_STEPS = 200
_MAX_EVENTS = 5000
"""Limits the spans, and the messages, of steps that have very many."""
_READ_BATCH = 100
"""A step evicts this code from the CPU's caches, so reading many changes at once is several times cheaper."""
_RECENT_WAITS = 32
_NOTABLE_WAIT_FRACTION = 0.05


@dataclass
class _Message:
    """A message without a `start` belongs to the synchronous exchange of `step`."""

    peer: int | str
    nbytes: int
    step: int
    start: float | None = None
    end: float | None = None


class Recorder:
    """Assigns each moment after `start` to one activity. Single events are kept for the first steps only.

    A GPU runs behind the host, so each change of activity is a device event, which is read once it has completed.
    In simulated time only computation and communication take time, and the clock reports them.

    Attributes:
        seconds: the total of each activity, over `steps` steps.
        recent_waits: the step and the exchange time of the latest steps in which that time was notable.
    """

    def __init__(self, simulated: bool = False) -> None:
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.steps = 0
        self.sent_bytes: defaultdict[str, int] = defaultdict(int)
        self.recent_waits: deque[tuple[int, float]] = deque(maxlen=_RECENT_WAITS)
        self.messages: list[_Message] = []
        self._simulated = simulated
        self._is_timing = False
        self._host_activity: Activity = "other"
        self._outer_activities: list[Activity] = []
        self._host_steps = 0
        self._message_limit = _MAX_EVENTS if simulated else 0
        # Unread changes: the time or device event, the next activity, and the number of the step that ends there.
        self._changes: deque[tuple[Any, Activity, int | None]] = deque()
        self._stream: torch.Stream | None = None
        self._spans: list[tuple[Activity, float, float, int]] = []
        self._unconfirmed: dict[Hashable, _Message] = {}

    def start(self, now: float, device: torch.device) -> None:
        self._is_timing, self._message_limit = not self._simulated, _MAX_EVENTS
        self._activity: Activity = "exchange" if self._simulated else "other"
        self._earlier_exchange_s = 0.0
        if self._is_timing and device.type != "cpu":
            self._stream = torch.accelerator.current_stream(device)
        self._last_stamp = self._stamp()
        if self._stream is not None:  # later events are timed from this one, and messages by the host's clock
            self._last_stamp.synchronize()
            now = time.monotonic()
        self._time = self._step_start = now

    def stop(self) -> None:
        self.switch("other")
        self._is_timing = False

    # ---- time

    def _stamp(self) -> Any:
        if self._stream is None:
            return time.monotonic()
        event = torch.Event(self._stream.device, enable_timing=True)
        event.record(self._stream)
        return event

    def switch(self, activity: Activity) -> None:
        if self._is_timing and activity != self._host_activity:
            self._host_activity = activity
            self._changes.append((self._stamp(), activity, None))

    def during(self, activity: Activity) -> contextlib.AbstractContextManager[None]:
        """Switch for a `with` block. A generator would cost more than the recording itself."""
        self._outer_activities.append(self._host_activity)
        self.switch(activity)
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.switch(self._outer_activities.pop())

    def time_gradient_wait(self, *_: Any) -> None:
        """Call this in a backward pass, before DDP queues the final callback in which it waits for its all-reduces."""
        Variable._execution_engine.queue_callback(self._begin_gradient_wait)

    def _begin_gradient_wait(self) -> None:
        self.switch("exchange")
        Variable._execution_engine.queue_callback(lambda: self.switch("compute"))  # runs after DDP's callback

    def simulate_compute(self, start: float, end: float) -> None:
        """Set, or correct, when the current step computes. The rest of simulated time is spent on the exchange."""
        self._changes = deque([(start, "compute", None), (end, "exchange", None)])

    def end_step(self, step: int, now: float) -> None:
        """Call this after the step's exchange."""
        self._host_steps += 1
        self._host_activity = "other"
        self._changes.append((now, "exchange", step) if self._simulated else (self._stamp(), "other", step))
        if self._simulated or len(self._changes) > _READ_BATCH:
            self._read_changes()

    def update(self) -> None:
        """Bring the totals up to the last change of activity that the device has reached."""
        if not self._simulated:
            self._read_changes()

    def _read_changes(self) -> None:
        while self._changes and (self._stream is None or self._changes[0][0].query()):
            stamp, next_activity, ended_step = self._changes.popleft()
            now = stamp if self._stream is None else self._time + self._last_stamp.elapsed_time(stamp) / 1000
            if now > self._time:
                self.seconds[self._activity] += now - self._time
                if self.steps < TIMELINE_STEPS and len(self._spans) < _MAX_EVENTS:
                    self._spans.append((self._activity, self._time, now, self.steps))
            self._time, self._activity, self._last_stamp = now, next_activity, stamp
            if ended_step is not None:
                self.steps += 1
                waited_s = self.seconds["exchange"] - self._earlier_exchange_s
                if waited_s > _NOTABLE_WAIT_FRACTION * (now - self._step_start):
                    self.recent_waits.append((ended_step, waited_s))
                self._step_start, self._earlier_exchange_s = now, self.seconds["exchange"]

    # ---- messages

    @property
    def keeps_messages(self) -> bool:
        return self._host_steps < TIMELINE_STEPS and len(self.messages) < self._message_limit

    def send(self, peer: int | str, nbytes: int, key: Hashable = None) -> None:
        """Count a message. It lasts until `confirm(key)`, or without a key, as long as this step's exchange."""
        self.sent_bytes[str(peer)] += nbytes
        if self._is_timing and self.keeps_messages:
            message = _Message(peer, nbytes, self._host_steps, None if key is None else time.monotonic())
            self.messages.append(message)
            if key is not None:
                self._unconfirmed[key] = message

    def confirm(self, key: Hashable) -> None:
        if message := self._unconfirmed.pop(key, None):
            message.end = time.monotonic()

    def all_reduce(self, rank: int, workers: int, nbytes: int) -> None:
        """Count an all-reduce of `nbytes` as a ring, in which each worker sends to the next."""
        if workers > 1:
            self.send((rank + 1) % workers, all_reduce_bytes(nbytes, workers))

    def simulate_message(self, peer: int | str, nbytes: int, start: float, end: float) -> None:
        if self.keeps_messages:
            self.messages.append(_Message(peer, nbytes, self._host_steps, float(start), float(end)))

    def timeline(self, delay: int = 0) -> dict[str, list[Any]]:
        """Return the events as in `timeline.json`. A synchronous exchange is applied `delay` steps after its start."""
        events: dict[str, list[Any]] = {"compute": [], "send": [], "messages": []}
        exchange_starts: dict[int, float] = {}
        step_ends: dict[int, float] = {}
        for activity, start, end, step in self._spans:
            events.setdefault(activity, []).append((start, end))
            step_ends[step] = end
            if activity == "exchange":
                exchange_starts.setdefault(step, start)
        for message in self.messages:
            span = message.start, message.end
            if message.start is None:
                span = exchange_starts.get(message.step), step_ends.get(message.step + delay)
            if None not in span:
                events["send"].append(span)
                events["messages"].append((message.peer, message.nbytes))
        return events
