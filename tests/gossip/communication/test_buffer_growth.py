"""Additional message buffers cause a warning only if they take a notable amount of memory."""

import pytest

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


@pytest.mark.parametrize(("dimension", "sizes"), [(256, []), (12_800_000, ["51.2 MB"])])
def test_only_a_large_additional_buffer_causes_a_warning(dimension, sizes, caplog, request):
    directory = ShmDirectory.create(2, 2)
    request.addfinalizer(directory.remove)
    transport = SharedMemory(directory, 0, VectorSpec(dimension, slots=1, blocks=1))
    transport.reserve()
    transport.grow()
    transport.close()
    assert [record.args[-1] for record in caplog.records if record.levelname == "WARNING"] == sizes
