"""Named checks, which stop a job whose result would be wrong or unsafe, unless the user lists them in `run.allow`.

Add a check only where gosgd cannot do the right thing itself, and only on proof, never on a guess about intent. Give it
a row in `CHECKS`, from which `python -m docs.generate` writes the table of the manual. Then report the problem:

    job.checks.fail("name", "got ..., expected ...; do this")            # in a worker, at any time
    Checks(run.run.allow).fail("name", "got ..., expected ...; do this")  # in a launcher

While the built-in trainer or a loop trains, `fail` returns, and the job stops after this step and a checkpoint.
Otherwise it raises `FailedCheckError`. It also returns if the check is allowed.
"""

import logging
from collections.abc import Callable, Iterable

from gosgd.utils.errors import UserError, describe, suggestion

_log = logging.getLogger("gosgd")

CHECKS = {
    "altered_chats": "The chat template drops something that the conversations contain, or an answer has a weight that"
    " gosgd cannot apply.",
    "ambiguous_data": "The data does not say how to read it: which column is the target, which test column"
    " is which feature, whether the last row is a total, what a point in a number means, or which value is white.",
    "different_code": "The hosts of a YAML job have different versions of your modules.",
    "no_stop_token": "No stop token ends the answers of a chat, so the model would not learn to stop.",
    "wrong_tokenizer": "A pretrained language model would get token ids that its own tokenizer does not produce.",
    "different_held_out_data": "The workers hold different held-out sets, and the metrics would cover only one.",
    "incomplete_final_model": "A worker has finished training, but neither its last message nor a checkpoint has"
    " brought its weights into the final model. A launcher saves the model all the same, and `close()` raises.",
    "inexact_recovery": "After a restart or a resume, `gosgd run` has not restored some of the script's state, or the"
    " script has saved the wrong weights. The job finishes and saves its results all the same. A resume that would"
    " begin again at step 0 stops at once.",
    "loaded_weights": "The script loads weights during training, as in a roll-back, but `p2p`, `async_diloco` or"
    " `exchange.trace` cannot keep them, or only some workers of a collective method load them. Or it"
    " overwrites trained weights in place, which the exchange would undo or amplify.",
    "low_precision_weights": "An optimizer of gosgd or PyTorch would update 16-bit weights, and lose small updates to"
    " rounding.",
    "no_volume": "`gosgd launch kubernetes` would put the run directory on storage that is deleted with its pod.",
    "public_address": "Weights would travel unencrypted to or from a public IP address.",
    "renumbered_encoding": "`train.init_from` would load weights for classes or features that now have other indices.",
    "separate_models": "The topology never brings some workers together, so they would train separate models.",
    "unexchanged_tensors": "Training changes a parameter or buffer that is not exchanged, or never steps the exchange.",
    "unreachable_workers": "Workers of an asynchronous job have started on different hosts, but cannot reach each other"
    " within `exchange.start_timeout_s`, or have finished the job on separate sides of a network partition.",
    "unsaved_best_model": "The model with the best score of `train.monitor` could not be written. The job finishes and"
    " saves its final model all the same.",
    "selection_on_test_data": "`train.monitor` would select the best model on the test set, so its test score would be"
    " too optimistic.",
    "omitted_held_out_data": "With the partition `own`, the process that evaluates cannot load the held-out set of"
    " another worker.",
    "evaluation_on_training_data": "`gosgd evaluate` would split the data differently than the run did, and so score"
    " samples that the model was trained on.",
    "different_training_data": "The workers would divide one training set among them, but they have different ones.",
    "same_samples": "The workers of a loop compute identical gradients, so they train on the same samples.",
    "stream_position": "After a resume, an `IterableDataset` yields other samples than it did before, or a loop's own"
    " data begins again at two resumes in a row.",
    "schedule_position": "A learning rate schedule that a loop counts by itself begins again at two resumes in a row.",
    "different_learning_rates": "The workers of a loop have different learning rates at the same step.",
    "collapsed_learning_rate": "The `schedulers=` of a loop make the learning rate too small to change a weight early"
    " in the job. Or one has the job's number of epochs as its length, so it may count either epochs or steps.",
    "batches_per_step": "A loop that counts epochs draws another number of batches per step than it has declared.",
    "late_workers": "The length of an epoch or the scale of the targets depends on the data of a worker that has not"
    " loaded it in time.",
    "late_start": "A script has begun its first step with weights that the job's initial ones would replace.",
    "model_state": "A checkpoint cannot store or restore a buffer or the result of `get_extra_state`.",
    "rule_state": "A checkpoint cannot store an attribute that an update rule has changed.",
    "stream_split_twice": "An `IterableDataset` differs between the workers, and gosgd would split it again.",
}
"""The name of each check, and the situation in which it stops a job."""


class FailedCheckError(UserError):
    """A named check has stopped the job."""


class Violation(str):
    """A warning about the input that fails the check `check` if a new job is to train on it.

    The readers also serve commands such as `gosgd preview`, and runs that are resumed, which only print it.
    """

    check: str

    def __new__(cls, text: str, check: str = "") -> Violation:  # pickle passes only the text, and then sets `check`
        violation = super().__new__(cls, text)
        violation.check = check
        return violation


def check_names(names: str | Iterable[str]) -> list[str]:
    """Return one or several names as a list, or raise `UserError` if one is not in `CHECKS`."""
    listed = list(names) if isinstance(names, (list, tuple, set, frozenset)) else [names]
    for name in listed:
        if not isinstance(name, str) or name not in CHECKS:
            hint = suggestion(str(name), CHECKS)
            raise UserError(f"got {describe(name)}, expected the name of a check: {', '.join(sorted(CHECKS))}{hint}")
    return [str(name) for name in listed]


class Checks:
    """Decides what a failed check does to one job.

    Attributes:
        allowed: the names of the checks that do not stop the job.
        request_stop: if set, a failed check calls it instead of raising, so that the job can save a checkpoint first.
    """

    def __init__(self, allowed: Iterable[str] = ()) -> None:
        self.allowed = set(check_names(allowed))
        self.request_stop: Callable[[], None] | None = None
        self._failure: FailedCheckError | None = None

    def allow(self, names: Iterable[str]) -> None:
        self.allowed.update(check_names(names))

    def fail(self, name: str, problem: str) -> None:
        """Stop the job unless `name` is allowed. `problem` gives the cause and the fix."""
        assert name in CHECKS, name
        if name in self.allowed:
            _log.info("allowed by the user (%s): %s", name, problem)
            return
        error = FailedCheckError(
            f"{problem}\nIf you mean it, add {name} to run.allow, to allow= of gosgd.attach, or to --allow of"
            " gosgd run."
        )
        if self.request_stop is None:
            raise error
        if self._failure is None:
            self._failure = error
            self.request_stop()

    def fail_violations(self, warnings: Iterable[str | None]) -> None:
        for warning in warnings:
            if isinstance(warning, Violation):
                self.fail(warning.check, warning)

    def raise_deferred(self) -> None:
        """Raise the error of the first check that has requested a stop, if there is one."""
        if self._failure is not None:
            raise self._failure
