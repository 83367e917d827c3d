"""The update rule of the runs `merge`."""

import gosgd


class Smoothed(gosgd.UpdateRule):
    """Merges a moving average of the received weights."""

    def init(self, weights):
        return {"received": weights.clone()}

    def merge(self, weights, message, state):
        state["received"] = state["received"].lerp(message.weights, 0.5)
        return weights.lerp(state["received"], message.share)
