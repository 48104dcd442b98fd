"""``--adapt lightning`` from a script: ``Trainer(strategy=ShoalStrategy())``."""

import sys
from typing import TYPE_CHECKING, Any

from shoal.frameworks.packages import require_extra
from shoal.integrations.switch import switch_on

# The classes of Lightning's two import names are unrelated.
if TYPE_CHECKING or "pytorch_lightning" not in sys.modules or "lightning.pytorch" in sys.modules:
    require_extra("lightning", "lightning")
    from lightning.pytorch.strategies import DDPStrategy
else:
    from pytorch_lightning.strategies import DDPStrategy

__all__ = ["ShoalStrategy"]


class ShoalStrategy(DDPStrategy):
    """Lightning's ``DDPStrategy``, with which ``shoal run`` treats the script as under ``--adapt lightning``.

    A script that uses ``pytorch_lightning`` must import that first, and must not import ``lightning``.

    Args:
        batch_policy, scaling, sync, wire: as for :func:`shoal.init`. They need ``shoal run``.
        find_unused_parameters: DDP's option. By default it is on for a module that optimizes manually.

    Raises:
        UsageError: an option is unknown or cannot apply.
    """

    def __init__(
        self,
        *,
        batch_policy: Any = None,
        scaling: Any = None,
        sync: Any = None,
        wire: str | None = None,
        find_unused_parameters: bool | None = None,
        **unknown: Any,
    ) -> None:
        options = {"batch_policy": batch_policy, "scaling": scaling, "sync": sync, "wire": wire}
        switch_on(self, "lightning", "ShoalStrategy", options | unknown)
        super().__init__()
        self._finds_unused = find_unused_parameters

    def configure_ddp(self) -> None:
        is_manual = not getattr(self.lightning_module, "automatic_optimization", True)
        finds_unused = is_manual if self._finds_unused is None else self._finds_unused
        self._ddp_kwargs["find_unused_parameters"] = finds_unused
        super().configure_ddp()
