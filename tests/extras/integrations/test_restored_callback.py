"""transformers' Trainer restores callbacks from a checkpoint, which may come from a job with different options."""

import pytest
import torch
from support.line_model import Line

SAMPLES = [{"x": torch.ones(4), "labels": 0}] * 8


def train(steps, resume, **options):
    """Train up to step `steps`, and return the Trainer's `GossipCallback` after training."""
    from transformers import Trainer, TrainingArguments  # imported here, because the import takes seconds

    from gosgd.extras.integrations.transformers import GossipCallback

    quiet = {"report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}
    arguments = TrainingArguments(
        "out", max_steps=steps, restore_callback_states_from_checkpoint=True, use_cpu=True, **quiet
    )
    trainer = Trainer(Line(), arguments, train_dataset=SAMPLES, callbacks=[GossipCallback(**options)])
    trainer.train(resume_from_checkpoint=resume)
    assert trainer.state.global_step == steps
    return trainer.pop_callback(GossipCallback)


@pytest.mark.slow
@pytest.mark.parametrize(("saved", "resumed"), [("total", "each"), ("each", "total"), ("total", "total")])
@pytest.mark.in_ci("total-each", "total-total")
def test_a_restored_callback_joins_the_job_as_the_script_asks(tmp_path, monkeypatch, saved, resumed):
    monkeypatch.chdir(tmp_path)
    train(2, resume=False, stop=saved, rho=0.5)
    callback = train(5, resume=True, stop=resumed, rho=0.1)
    assert callback.stop == resumed
    assert (callback.exchange.steps, callback.exchange.rho) == (5, 0.5)
