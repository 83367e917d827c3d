"""The compared engines, one row each."""

from typing import NamedTuple


class EngineRow(NamedTuple):
    """One engine.

    Attributes:
        name: name on the command line and in the JSON file.
        described: name in tables.
        module: module in `benchmarks.other_libraries.engines`.
        variant: engine within the module.
        package: `distribution==version` to install and the module to import; None if no installation is needed.
        needs_server: whether a server runs beside the workers.
        pins: versions of further packages that the installation needs.
    """

    name: str
    described: str
    module: str
    variant: str = ""
    package: tuple[str, str] | None = None
    needs_server: bool = False
    pins: tuple[str, ...] = ()

    @property
    def is_own(self) -> bool:
        """Whether the engine is a method of gosgd."""
        return self.module == "gosgd_engines"


ENGINES = [
    EngineRow("none", "none (no exchange)", "gosgd_engines", "none"),
    EngineRow("gosgd", "gosgd, rho = 0.1", "gosgd_engines", "gosgd"),
    EngineRow("persyn", "persyn, tau = 10", "gosgd_engines", "persyn"),
    EngineRow("fully_sync", "fully_sync", "gosgd_engines", "fully_sync"),
    EngineRow("ddp", "torch DDP", "torch_engines", "ddp"),
    EngineRow("averager", "torch PeriodicModelAverager 10", "torch_engines", "averager"),
    EngineRow("post_local", "torch PostLocalSGDOptimizer 10", "torch_engines", "post_local"),
    EngineRow("decent_dp", "decent-dp 0.2.3, each step", "decent", package=("decent-dp==0.2.3", "decent_dp.ddp")),
    EngineRow(
        "torchft",
        "torchft 0.2.0 LocalSGD 10",
        "torchft_local",
        package=("torchft==0.2.0", "torchft"),
        pins=("opentelemetry-sdk==1.39.*",),  # later versions lack a class that torchft imports
        needs_server=True,
    ),
    EngineRow("hivemind", "hivemind 1.1.12, local updates", "hivemind_local", package=("hivemind==1.1.12", "hivemind")),
]
BY_NAME = {row.name: row for row in ENGINES}
