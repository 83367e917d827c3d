"""transformers' Trainer with a callback. The argument is `compiled`, `schedule-free`, `begin` or `resume`."""

import json
import os
import sys
from pathlib import Path

import torch
from support.line_model import Line
from transformers import Trainer, TrainerCallback, TrainingArguments

from gosgd.extras.integrations.transformers import GossipCallback


class ScheduleFreeSGD(torch.optim.Optimizer):
    """Steps a second sequence z. `eval` moves the weights to the mean of that sequence, and `train` moves them back."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.3, "steps": 0, "trains": True})

    @torch.no_grad()
    def _move(self, trains, weight):
        (group,) = self.param_groups
        for parameter in group["params"] if group["trains"] != trains else ():
            if "z" in self.state[parameter]:
                parameter.lerp_(self.state[parameter]["z"], weight)
        group["trains"] = trains

    def eval(self):
        self._move(False, 1 - 1 / 0.9)

    def train(self):
        self._move(True, 1 - 0.9)

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        group["steps"] += 1
        for parameter in group["params"]:
            z = self.state[parameter].setdefault("z", parameter.clone())
            parameter.lerp_(z, 1 / group["steps"])
            parameter.add_(parameter.grad, alpha=group["lr"] * (0.9 * (1 - 1 / group["steps"]) - 1))
            z.sub_(parameter.grad, alpha=group["lr"])


class FirstState(TrainerCallback):
    def on_train_begin(self, args, state, control, model, optimizer, **_):
        moments = optimizer.state_dict()["state"]
        found["first"] = [state.global_step, model.layer.weight.tolist(), moments and moments[0]["exp_avg"].tolist()]


kind, found = sys.argv[1], {}
x = torch.randn(160, 4, generator=torch.Generator().manual_seed(0))
samples = [{"x": row, "labels": int(row.sum() > 0)} for row in x]
torch.manual_seed(0)
model = Line()
arguments = TrainingArguments(
    "out",
    max_steps=10 if kind == "begin" else 20,
    per_device_train_batch_size=4,
    learning_rate=0.1,
    save_steps=10,
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
    **({"torch_compile": True, "torch_compile_backend": "eager"} if kind == "compiled" else {}),
)
optimizer = ScheduleFreeSGD(model.parameters()) if kind == "schedule-free" else None
callbacks = [FirstState(), GossipCallback(rho=0.1)]
trainer = Trainer(
    model, arguments, train_dataset=samples, eval_dataset=samples, callbacks=callbacks, optimizers=(optimizer, None)
)
trainer.train(resume_from_checkpoint=kind == "resume" or None)
found |= {"loss": trainer.evaluate()["eval_loss"], "weight": model.layer.weight.tolist()}
Path(f"found-{os.environ['RANK']}.json").write_text(json.dumps(found))
