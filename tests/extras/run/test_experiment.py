"""Single-process tests of the sample-independence check, which decides whether load balancing is safe."""

import random
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from gosgd.extras.run.synchronous.balancing.rows.batches import guesses
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, PartGuard
from gosgd.extras.run.synchronous.balancing.rows.experiment import Experiment, Trial, run_trial
from gosgd.extras.run.synchronous.balancing.rows.joining import JoinKind, JoinRule
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.sketches import sketch_rows

ROWS, TOKENS, VOCABULARY = 8, 10, 5000


def call_of(finish):
    """Return a `Computation` that applies a linear layer and then calls `finish` on the logits."""
    torch.manual_seed(0)
    layer = nn.Linear(4, VOCABULARY)
    model = SimpleNamespace(device=torch.device("cpu"), number=0, synchronized=list(layer.parameters()))
    return Computation(model, "", layer, lambda x: finish(layer(x)), None, PartGuard())


def finding_for(finish):
    experiment = Experiment(call_of(finish), lambda trial, check: None, fits=1.0, dispute=None)
    return experiment.run(guesses(((torch.randn(ROWS, TOKENS, 4),), {}))[:1])


def test_no_copy_of_the_logits_is_kept():
    probe = run_trial(call_of(lambda logits: logits), Trial(((torch.randn(5, TOKENS, 4),), {}), 5, False))
    assert probe.leaves[0].numel() < 100


@pytest.mark.parametrize(
    ("finish", "dim"),
    [(torch.clone, 0), (lambda logits: logits.transpose(0, 1), 1), (lambda logits: logits.flatten(0, 1), 0)],
)
def test_the_rows_of_a_large_output_are_found_although_all_its_sizes_are_multiples_of_them(finish, dim):
    finding = finding_for(finish)
    assert finding.rules == [JoinRule(JoinKind.ROWS, dim)] and finding.sizes == {0: 4 * ROWS * TOKENS * VOCABULARY}


def test_a_small_term_of_other_rows_shows_in_a_large_output():
    with pytest.raises(NotDivisibleError, match="has an output that depends on the other samples in the batch"):
        finding_for(lambda logits: logits + 1e-3 * logits.detach().roll(1, 0))


def test_a_sketch_sees_the_last_element_of_its_last_chunk():
    tensor = torch.zeros(2, 300, VOCABULARY)
    tensor[-1, -1, -1] = 1
    assert sketch_rows(tensor).any(1).tolist() == [False, True]


def test_the_experiment_runs_without_tf32_and_leaves_the_settings_of_the_script(request):
    def note_settings(logits):
        assert not (torch.backends.cuda.matmul.allow_tf32 or torch.backends.cudnn.allow_tf32), "Wav2Vec2 reads these"
        seen.update([torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.conv.fp32_precision])
        return logits

    seen = set()
    request.addfinalizer(lambda: setattr(torch.backends.cuda.matmul, "allow_tf32", False))
    torch.backends.cuda.matmul.allow_tf32 = True
    assert finding_for(note_settings).tolerance < 1e-4 and seen == {"ieee"}
    assert torch.backends.cuda.matmul.allow_tf32 and torch.backends.cudnn.allow_tf32


def test_no_row_moves_with_autocast_to_float16_around_or_inside_the_model():
    with (
        torch.autocast("cpu", torch.float16),
        pytest.raises(NotDivisibleError, match="overflows depend on the batch split"),
    ):
        finding_for(torch.tanh)
    with pytest.raises(NotDivisibleError, match="overflows depend on the batch split"):
        finding_for(torch.autocast("cpu", torch.float16)(torch.tanh))
    assert finding_for(torch.autocast("cpu", torch.bfloat16)(torch.tanh)).rules == [JoinRule(JoinKind.ROWS)]


@pytest.mark.parametrize("draw", [random.random, np.random.rand, lambda: torch.rand(1), None])
@pytest.mark.parametrize("is_experiment", [True, False])
def test_numbers_that_a_thread_draws_from_the_seed_of_a_part_are_a_deviation(draw, is_experiment, caplog):
    def let_thread_draw(logits):
        thread = threading.Thread(target=draw)
        thread.start()
        thread.join()
        return logits

    call, inputs = call_of(let_thread_draw), ((torch.ones(2, 4),), {})
    if is_experiment:
        run_trial(call, Trial(inputs, 2, False))
    else:
        call.run_aside(inputs, seed=1)
    assert ("has drawn random numbers" in caplog.text) == (draw is not None)
