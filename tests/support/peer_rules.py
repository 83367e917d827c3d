"""Asynchronous peer-to-peer rules that record their events, or that contain deliberate mistakes."""

import json
from pathlib import Path

import torch

import gosgd


class Recording(gosgd.AdPsgd):
    """AD-PSGD that logs its steps and disconnections to events-RANK.jsonl."""

    def log(self, **fields):
        with Path(f"events-{self.rank}.jsonl").open("a") as file:
            print(json.dumps(fields), file=file)

    def init(self, weights):
        return super().init(weights) | {"calls": 0}

    def after_step(self, weights, state, link):
        self.log(step=self.step, calls=state["calls"], time=link.time, draw=link.random.random())
        state["calls"] += 1
        return super().after_step(weights, state, link)

    def on_disconnect(self, peer, state):
        self.log(lost=peer)
        super().on_disconnect(peer, state)


class Flood(gosgd.PeerRule):
    """Worker 0 sends a tensor with its step number to all peers in each step, and overwrites it right after sending."""

    def __init__(self, numel=1):
        self.numel = numel

    def init(self, weights):
        return {"accepted": {}, "received": [], "lost": []}

    def after_step(self, weights, state, link):
        for peer in link.peers if self.rank == 0 else ():
            values = torch.full([self.numel], float(self.step))
            if link.send(peer, values=values):
                state["accepted"].setdefault(peer, []).append(self.step)
            values.fill_(-1)
        state.update(pending=link.pending, peers=link.peers)
        return weights

    def on_message(self, weights, message, state, link):
        state["received"] += message.values.unique().tolist()
        return weights

    def on_disconnect(self, peer, state):
        state["lost"].append(peer)


class Echo(gosgd.AdPsgd):
    def on_message(self, weights, message, state, link):
        link.send(message.sender)
        return weights


class Mistaken(gosgd.AdPsgd):
    """Makes the named mistake on worker 1. test_peer_rules.py finds each mistake's line by its trailing comment."""

    def __init__(self, mistake):
        self.mistake = mistake

    def on_message(self, weights, message, state, link):  # shape
        if self.rank != 1:
            return super().on_message(weights, message, state, link)
        match self.mistake:
            case "peer":
                link.send(7, weights=weights)  # peer
            case "field":
                link.send(message.sender, ranks={1, 2})  # field
            case "unnamed":
                link.send(message.sender, weights)  # unnamed
            case "attribute":
                return message.weight  # attribute
        return weights[:3]
