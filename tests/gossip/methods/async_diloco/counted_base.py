"""An `async_diloco` worker for tests, whose base (shared weights) is the list of packets applied to it."""

import json

from gosgd.gossip.communication.queue.channels import Channels
from gosgd.gossip.methods.async_diloco.delivery import Delivery


class CountedMember:
    """Runs the real delivery protocol on packet names instead of weights.

    Attributes:
        blocks: for each block, the name of its initial weights and the names of the packets applied to it.
    """

    def __init__(self, transport, sizes, channels=Channels):
        self.transport = transport
        self.blocks = [() for _ in range(sizes.blocks)]
        self.made = [[] for _ in range(sizes.blocks)]
        self.delivery = Delivery(transport, self, sizes, channels)

    def begin(self, checksum=0):
        self.blocks = [(f"weights {checksum}",) for _ in self.blocks]
        self.delivery.begin(checksum)

    def send(self, block=0):
        if self.delivery.complete and not self.delivery.closed:
            name = "{}.{} packet {}".format(*self.transport.me, len(self.made[block]))
            self.made[block].append(name)
            self.delivery.send(block, name.encode())

    def add(self, block, packet):
        name = bytes(packet).decode()
        assert self.blocks[block], "a packet was added without a base"
        assert name not in self.blocks[block], f"{name} was added twice"
        self.blocks[block] = tuple(sorted((*self.blocks[block], name)))

    def copy(self, block):
        return json.dumps(self.blocks[block]).encode(), None

    def load(self, block, data):
        self.blocks[block] = tuple(json.loads(data))

    def check_counts(self):
        """Check that the packet counts which this worker reports match the packets that it has applied."""
        for names, log in zip(self.blocks, self.delivery.logs, strict=True):
            assert not log.has_block or len(names) == sum(stream.added for stream in log.streams.values())
