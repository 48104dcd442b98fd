"""Ghost batch normalization, which keeps the objective independent of the batch size."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from shoal._support.torch_internals import BatchNormBase
from shoal.errors import UsageError
from shoal.study.workloads.fingerprint import versioned


@versioned("GhostBatchNorm", version=1)
class GhostBatchNorm(nn.Module):
    """Batch normalization over consecutive groups of ``ghost_batch`` samples.

    In training, each group g is normalized by its mean m_g and biased variance. The running
    statistics, used in evaluation, are updated once per batch:

        running_mean <- (1 - momentum) running_mean + momentum mean_g(m_g)

    The running variance uses the unbiased variances. With one group this equals ``nn.BatchNorm``,
    whose other arguments it shares.

    Args:
        channels: Size of axis 1.
        ghost_batch: Group size. It must divide every training batch.

    Raises:
        UsageError: ``ghost_batch`` is below 2.

    Source: Hoffer, Hubara, Soudry 2017, "Train longer, generalize better", algorithm 1.

    Deviates: The paper updates the running statistics once per group.
    """

    def __init__(
        self,
        channels: int,
        *,
        ghost_batch: int = 32,
        eps: float = 1e-5,
        momentum: float = 0.1,
        affine: bool = True,
    ) -> None:
        super().__init__()
        if ghost_batch < 2:
            raise UsageError(f"ghost_batch must be at least 2 samples, got {ghost_batch}.")
        self.ghost_batch, self.eps, self.momentum = ghost_batch, eps, momentum
        self.weight = nn.Parameter(torch.ones(channels)) if affine else None
        self.bias = nn.Parameter(torch.zeros(channels)) if affine else None
        self.register_buffer("running_mean", torch.zeros(channels))
        self.register_buffer("running_var", torch.ones(channels))

    running_mean: Tensor
    running_var: Tensor

    def extra_repr(self) -> str:
        """Describe the settings. This text is part of workload fingerprints; do not change it."""
        return (
            f"{len(self.running_mean)}, ghost_batch={self.ghost_batch}, eps={self.eps}, "
            f"momentum={self.momentum}, affine={self.weight is not None}"
        )

    def forward(self, x: Tensor) -> Tensor:
        """Normalize ``x`` of shape (samples, channels, ...).

        Raises:
            ValueError: ``ghost_batch`` does not divide a training batch.
        """
        shape = [1, -1] + [1] * (x.dim() - 2)
        if self.training:
            y = self._by_groups(x)
        else:
            scale = (self.running_var + self.eps).rsqrt()
            y = (x - self.running_mean.view(shape)) * scale.view(shape)
        if self.weight is not None and self.bias is not None:
            y = y * self.weight.view(shape) + self.bias.view(shape)
        return y

    def _by_groups(self, x: Tensor) -> Tensor:
        if x.shape[0] % self.ghost_batch:
            raise ValueError(
                f"ghost_batch ({self.ghost_batch}) must divide the batch size ({x.shape[0]})."
            )
        groups = x.reshape(-1, self.ghost_batch, *x.shape[1:])
        axes = [1, *range(3, groups.dim())]
        variance, mean = torch.var_mean(groups, axes, correction=0, keepdim=True)
        count = groups[0].numel() // x.shape[1]
        with torch.no_grad():
            unbiased = variance.mean(0).flatten() * (count / (count - 1))
            self.running_mean.mul_(1 - self.momentum).add_(
                mean.mean(0).flatten(), alpha=self.momentum
            )
            self.running_var.mul_(1 - self.momentum).add_(unbiased, alpha=self.momentum)
        return ((groups - mean) * (variance + self.eps).rsqrt()).reshape(x.shape)


@versioned("ghost_batch_norm", version=1)
def ghost_batch_norm(model: nn.Module, *, ghost_batch: int = 32) -> nn.Module:
    """Replace every BatchNorm layer in place with :class:`GhostBatchNorm`, keeping its state.

    Returns:
        The model, or its replacement if it is itself a BatchNorm layer.

    Raises:
        UsageError: ``ghost_batch`` is below 2, or a layer is uninitialized, has no running
            statistics or has ``momentum=None``.
    """
    if isinstance(model, BatchNormBase):
        return _replacement(model, ghost_batch)
    for name, child in model.named_children():
        setattr(model, name, ghost_batch_norm(child, ghost_batch=ghost_batch))
    return model


def _replacement(layer: BatchNormBase, ghost_batch: int) -> GhostBatchNorm:
    if layer.running_mean is None or layer.running_var is None or layer.momentum is None:
        raise UsageError(
            f"Cannot convert {layer} to GhostBatchNorm. Build it with track_running_stats=True "
            "and a numeric momentum."
        )
    if layer.num_features == 0:
        raise UsageError(
            f"Cannot convert {layer}, because its size is not known yet. Run one batch first."
        )
    ghost = GhostBatchNorm(
        layer.num_features,
        ghost_batch=ghost_batch,
        eps=layer.eps,
        momentum=layer.momentum,
        affine=layer.affine,
    )
    ghost.load_state_dict(
        {k: v for k, v in layer.state_dict().items() if k != "num_batches_tracked"}
    )
    return ghost.train(layer.training)
