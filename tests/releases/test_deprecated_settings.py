"""Config values that the first release accepted and that are now deprecated."""

import pytest
from support.commands import Command, environment
from torch import nn

import gosgd
from gosgd.configs import dump, load
from gosgd.trainers.config import RunConfig

WARNING = "server: sharded is deprecated; use server: process"


@pytest.mark.parametrize("recipe", ["digits_downpour", "digits_easgd_async"])
def test_a_sharded_server_becomes_a_server_process(recipe):
    with pytest.warns(FutureWarning, match=WARNING) as caught:
        config = load(recipe, ["exchange.server=sharded"], RunConfig).config
    assert [warning.filename for warning in caught] == [__file__]
    assert "server: process" in dump(config)


def test_build_accepts_a_sharded_server():
    with pytest.warns(FutureWarning, match=WARNING) as caught:
        exchange = gosgd.build("downpour", nn.Linear(2, 2), server="sharded")
    exchange.step()
    assert exchange.close()
    assert len(caught) == 1


@pytest.mark.slow
def test_the_command_line_warns_in_one_line(tmp_path):
    settings = ["exchange.server=sharded", "train.steps=5", "run.tensorboard=false"]
    with Command(tmp_path, ["train", "digits_downpour", *settings, "--workers=1"], environment()) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    assert [line for line in (out + err).splitlines() if "deprecated" in line] == [f"gosgd: warning: {WARNING}"]
