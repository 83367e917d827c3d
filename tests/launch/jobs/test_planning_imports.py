"""Under torchrun, all hosts wait for the first one to validate the job, so validation must avoid slow imports."""

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_checking_a_gpt_does_not_import_the_compiler(tmp_path):
    (tmp_path / "text").write_text("to be or not to be " * 1000)
    program = """
import sys
from gosgd.launch.cli.main import main
assert main(["validate", "gpt", "data.path=text"]) == 0
assert "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
