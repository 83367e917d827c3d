"""A corpus that is a split of a data set on the Hugging Face Hub."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from gosgd.trainers.data.text.corpus.columns import needed_columns
from gosgd.trainers.data.text.corpus.document_types import Document, ReadOptions, ReadStats, Row
from gosgd.trainers.data.text.corpus.documents import rows_to_documents
from gosgd.trainers.data.text.corpus.records import arrow_row, column_placeholders
from gosgd.trainers.hub import hub_loading as hub
from gosgd.utils.errors import UserError
from gosgd.utils.progress_bars import progress_bar


@dataclass(frozen=True)
class HubSplit:
    """One split of a dataset on the Hugging Face Hub."""

    path: str  # `owner/name`, optionally with `@revision`
    subset: str | None  # dataset configuration name; None for the default
    split: str

    @property
    def name(self) -> str:
        """Display name for logs and error messages."""
        return f"{self.path} ({self.split})"

    def identity(self) -> Any:
        """Return the key under which this dataset's tokens are cached on disk."""
        return [self.path, self.subset, self.split]

    def version(self) -> Any:
        """Return a constant cache version, so that tokens cached on disk stay valid and need no network access."""
        return None

    def documents(self, options: ReadOptions, stats: ReadStats) -> Iterator[Document]:
        """Download the data set, and read the documents of the split with a progress bar."""
        splits = self._download()
        stats.splits = list(splits)
        if self.split not in splits:
            raise UserError(f"data.split: got {self.split!r}, expected one of {', '.join(splits)} for {self.path}")
        table = splits[self.split]
        placeholders = column_placeholders(table.features.arrow_schema)
        table = table.select_columns(needed_columns(self.name, table.column_names, options))
        with progress_bar(f"tokenizing {self.name}", len(table), " rows") as bar:

            def iter_rows() -> Iterator[Row]:
                for row_number, values in enumerate(table, start=1):
                    yield f"{self.name}, row {row_number}", arrow_row(values, placeholders)
                    bar.update()

            yield from rows_to_documents(iter_rows(), self.name, options, stats)

    def _download(self) -> Any:
        datasets = hub.require(
            "datasets", f"data.path: {self.path} is not a file or folder, and the Hub needs the extra"
        )
        hub.check_access("data.path", self.path, "dataset")
        repository, revision = hub.split_revision(self.path)
        with hub.wrap_load_errors("data.path", self.path):
            try:
                return datasets.load_dataset(repository, self.subset, revision=revision)
            except ValueError as error:
                if "config" not in str(error).lower():
                    raise
                subsets = datasets.get_dataset_config_names(repository, revision=revision)
                raise UserError(
                    f"data.subset: got {self.subset or 'null'}, expected one of {', '.join(subsets)} for {self.path}"
                ) from error
