"""Compiling graphs for the partial batches of load balancing does not affect the script's own compiled graphs."""

import pytest
import torch

from gosgd.extras.run.synchronous.balancing.rows.compilations import compilation_seconds
from gosgd.extras.run.synchronous.balancing.rows.computation import PartGuard

pytestmark = pytest.mark.slow


@pytest.fixture
def graph_for():
    """Return a factory of compiled functions. Each of them returns the index of the compiled graph that ran."""

    def backend(graph, inputs):
        graphs.append(graph)
        return lambda *inputs: [torch.tensor(graphs.index(graph))]

    graphs = []
    with torch._dynamo.config.patch(recompile_limit=2, accumulated_recompile_limit=256):
        yield lambda **options: torch.compile(lambda x: x.sum(), backend=backend, fullgraph=True, **options)
    torch._dynamo.reset()
    torch._C._dynamo.eval_frame._set_lru_cache(True)


def test_a_whole_batch_runs_its_first_graph_after_parts_have_got_a_dynamic_one(graph_for):
    model = graph_for()
    assert model(torch.ones(16)) == 0 and compilation_seconds() > 0
    with PartGuard().part():
        assert model(torch.ones(5)) == model(torch.ones(11)) == 1
    assert model(torch.ones(16)) == 0


def test_parts_use_none_of_the_recompilations_of_the_script(graph_for):
    model = graph_for(dynamic=False)
    model(torch.ones(16))
    for rows in (3, 4, 5):
        with PartGuard().part():
            model(torch.ones(rows))
    assert model(torch.ones(32)) == 4 and torch._dynamo.config.recompile_limit == 2 + 3
