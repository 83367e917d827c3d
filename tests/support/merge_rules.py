"""Update rules for GoSGD."""

import json
from pathlib import Path

import gosgd


class Recording(gosgd.UpdateRule):
    """Behaves like standard GoSGD, but counts its calls in its state and logs each message."""

    def init(self, weights):
        return {"gradients": 0, "merges": 0}

    def gradient(self, gradient, weights, state):
        state["gradients"] += 1
        return gradient

    def merge(self, weights, message, state):
        state["merges"] += 1
        with Path(f"merges-{self.rank}.jsonl").open("a") as file:
            entry = {"sender": message.sender, "staleness": message.staleness, "step": self.step}
            print(json.dumps(state | entry), file=file)
        return super().merge(weights, message, state)


class Deaf(gosgd.UpdateRule):
    def merge(self, weights, message, state):
        return weights


class Clipped(gosgd.UpdateRule):
    def gradient(self, gradient, weights, state, mix):
        return gradient.clamp_(-0.01, 0.01)

    def merge(self, weights, message, state):
        return weights + (message.share * (message.weights - weights)).clamp(-0.001, 0.001)
