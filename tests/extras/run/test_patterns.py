"""After a recovery, the result is bitwise identical to torchrun's, or gosgd reports a deviation and its cause."""

import json

import pytest
import torch
from script_runs import Run
from support.shared_folders import filled_once

pytestmark = pytest.mark.slow

SCRIPT = "../balanced/patterns"
PUBLIC = [
    *("momentum_contrast", "large_queue", "sharpness_aware", "image_pool", "center_loss", "learned_loss_weights"),
    *("average_in_buffers", "memory_bank", "gradient_filter", "codebook", "annealed_margin", "loss_aware_sampler"),
    *("temporal_targets", "two_averages", "spectral_norm"),
]
CASES = [
    *(
        (pattern, fault)
        for pattern in ("plain", "hidden_state", "local_perturbation")
        for fault in ("kill", "late_kill", "stop")
    ),
    *((pattern, fault) for pattern in (*PUBLIC, "large_perturbation", "noise_in_thread") for fault in ("kill", "stop")),
    *((pattern, "late_kill") for pattern in ("sharpness_aware", "center_loss", "momentum_contrast")),
    *((pattern, "kill_and_stop") for pattern in ("plain", "local_perturbation", "counter_in_hook")),
    *((pattern, fault) for pattern in ("adapters_and_metric", "average_on_rank_0") for fault in ("kill", "stop")),
    ("recomputed_activations", "kill_of_first"),
]
IN_CI = [
    ("hidden_state", "kill"),
    ("local_perturbation", "kill"),
    ("large_perturbation", "kill"),
]
REASONS = {
    ("large_queue", "kill"): "the script changes `keys` in the middle of a step",
    ("large_perturbation", "kill"): "the script changes `0.weight` and 3 more in the middle of a step",
    ("center_loss", "kill"): "rank 1 could not restore `Adam's state for Embedding.weight`",
    ("learned_loss_weights", "kill"): "rank 1 could not restore `SGD's state for Weighted.logs`",
    ("gradient_filter", "kill"): "the ranks begin step 21 with different values",
    ("gradient_filter", "stop"): "uses a value that it could not restore",
    ("counter_in_hook", "kill_and_stop"): "rank 0 has repeated a forward pass and got the loss",
    ("noise_in_thread", "kill"): "draws from a global random generator",
    ("noise_in_thread", "stop"): "draws from a global random generator",
}
"""The expected deviation message for each pair of pattern and fault that cannot be recovered exactly."""


def results(run):
    return [torch.load(run.work / f"result-{rank}.pt") for rank in (0, 1)]


@pytest.mark.parametrize(
    ("pattern", "fault"), [pytest.param(*case, marks=() if case in IN_CI else pytest.mark.nightly) for case in CASES]
)
@pytest.mark.in_ci("hidden_state-kill", "local_perturbation-kill")
def test_a_pattern_has_the_bits_of_torchrun_or_a_deviation(run, tmp_path_factory, with_libraries, pattern, fault):
    options = [
        "--steps",
        "equal",
        "--run-dir",
        str(run.folder / "run"),
        "--resume",
        "auto",
        "--allow",
        "inexact_recovery",
    ]
    for _ in range(2):  # the second launch resumes the job if the fault shut it down
        if not (run.work / "result-1.pt").exists():
            run.under_gosgd(SCRIPT, [pattern, fault], options=options, method=None)
    entries = json.loads((run.folder / "run/final/summary.json").read_text())["deviations"]
    with run.output_on_failure():
        assert any(run.work.glob("fault-*"))
        if reason := REASONS.get((pattern, fault)):
            assert any(reason in one["reason"] and one["step"] >= 19 for one in entries)
            assert run.output.rstrip().endswith(entries[-1]["reason"])
        else:
            ddp = filled_once(
                tmp_path_factory, pattern, lambda at: Run(at, with_libraries).under_torchrun(SCRIPT, [pattern])
            )
            torch.testing.assert_close(results(run), results(Run(ddp, with_libraries)), rtol=0, atol=0)
            assert not entries
        if pattern == "large_perturbation":  # despite the deviation, the ranks end with identical weights
            torch.testing.assert_close(*results(run), rtol=0, atol=0)
        if pattern == "noise_in_thread":
            assert (
                "a thread of rank 1 has failed while fast-forwarding after a restart: ZeroDivisionError" in run.output
            )
