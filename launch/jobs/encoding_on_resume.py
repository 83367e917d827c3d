"""Restores the fitted data preprocessing (the `Encoding`) when a run is resumed."""

import contextlib

from gosgd.launch.errors import print_message
from gosgd.launch.jobs.load_config import stored_config
from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.trainers.checkpoints.model_inputs import read_model_inputs
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.preprocessing import FITTED_OPTIONS, Encoding
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.trainers.run_data import load_run_data, stored_encoding
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError


def encoding_to_resume(run: RunConfig, directory: RunDirectory) -> Encoding | None:
    """Return the data preprocessing that the resumed model was trained with. Reject options that would change it."""
    stored = stored_config(directory)
    if stored is None or not any(directory.checkpoints.rglob("*.safetensors")):
        return None
    for option in FITTED_OPTIONS:
        if all(option in type(config.data).model_fields for config in (run, stored)):
            new, old = getattr(run.data, option), getattr(stored.data, option)
            if new != old:
                raise UserError(
                    f"--resume: got data.{option} {new}, expected {old}, with which the model was trained; to change"
                    " it, start a new run with train.init_from"
                )
    if run.train.keep_encoding is True and stored.train.keep_encoding is False:
        raise UserError(
            "--resume: got train.keep_encoding true, expected false, because the run has fitted its own encoding; to"
            " change it, start a new run"
        )
    return stored_encoding(directory) or _recover_legacy_encoding(stored, directory)


def _recover_legacy_encoding(stored: RunConfig, directory: RunDirectory) -> Encoding | None:
    """Recover the preprocessing of a run from gosgd 0.6 or earlier, from its final model or by fitting it again."""
    with contextlib.suppress(UserError):
        if (encoding := read_model_inputs(weights_file(directory.final))) is not None:
            return encoding
    if isinstance(stored.data, TableConfig | ImageFolderConfig):
        print_message(
            f"warning: {directory.path} is from an earlier gosgd release that did not save the data preprocessing, so"
            " the preprocessing is fitted again; the data must still have the same classes and categories"
        )
        with contextlib.suppress(UserError):  # the original data files may have moved
            return load_run_data(stored).encoding()
    return None
