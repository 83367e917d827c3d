"""Takes files of a public repository from a local clone, and makes the replacements that they need here."""

import re
import subprocess
from pathlib import Path
from typing import NamedTuple


class Source(NamedTuple):
    """Files at one commit of a repository on GitHub.

    Attributes:
        files: for each path, regular expressions and their replacements.
    """

    repository: str
    commit: str
    files: dict[str, dict[str, str]]

    @property
    def url(self) -> str:
        """The address to clone."""
        return f"https://github.com/{self.repository}"

    def clone(self, sources: Path) -> Path:
        """Return the folder that `git clone` creates in `sources`."""
        return sources / Path(self.repository).name

    def is_in(self, sources: Path) -> bool:
        """Tell whether the clone exists and has the commit."""
        command = ["git", "-C", str(self.clone(sources)), "cat-file", "-e", self.commit]
        return subprocess.run(command, capture_output=True).returncode == 0

    def copy(self, sources: Path, folder: Path) -> None:
        """Write the files to a folder. Raises a `ValueError` if an expression matches nothing."""
        for path, replacements in self.files.items():
            command = ["git", "-C", str(self.clone(sources)), "show", f"{self.commit}:{path}"]
            text = subprocess.check_output(command, encoding="utf-8")
            for pattern, replacement in replacements.items():
                text, count = re.subn(pattern, replacement, text)
                if not count:
                    raise ValueError(f"expected {pattern!r} in {path} of {self.repository}")
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text, encoding="utf-8")
