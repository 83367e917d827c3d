"""A `gosgd doctor` process that reads another process's memory over NIXL, optionally after a delay."""

from pathlib import Path
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.doctor import exchange_test


class Prober(exchange_test.ExchangeTester):
    def __init__(self, folder: Path, rank: int, late: bool) -> None:
        super().__init__(rank, [ShmDirectory(folder, 2, 2)])
        store = self.jobs[0].store("nixl")

        class Late(exchange_test.Agent):
            """An agent that, if `late` is set, starts reading only after the other process has finished."""

            def read(self, name: str, here: Tensor, *arguments: Any) -> Any:
                while late and not store.check([f"done/{1 - rank}"]):
                    self.messages()
                return super().read(name, here, *arguments)

        exchange_test.Agent = Late
