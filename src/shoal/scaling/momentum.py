"""Reference implementations of momentum SGD in buffer form (PyTorch) and velocity form (Keras).

They document what the scaling rules assume. Training uses torch's optimizers.
"""

from __future__ import annotations

from torch import Tensor


def buffer_step[Value: (float, Tensor)](
    weights: Value,
    buffer: Value,
    gradient: Value,
    *,
    lr: float,
    momentum: float,
    momentum_factor: float = 1.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> tuple[Value, Value]:
    """Take one step in buffer form (u-form): the learning rate multiplies the whole buffer.

    ``u' = mu f u + g``, ``w' = w - lr u'``; with Nesterov ``w' = w - lr (g + mu u')``. Symbols: u
    -> ``buffer``, mu -> ``momentum``, f -> ``momentum_factor``, g -> ``gradient`` +
    ``weight_decay`` w.

    Args:
        weights: w, of any shape.
        buffer: u, of the same shape; zeros at the start.
        gradient: of the same shape, without the weight decay.
        lr: the learning rate of this step, multiplier included.
        momentum: mu in [0, 1).
        momentum_factor: scales the buffer before the step.
        nesterov: use Nesterov momentum.
        weight_decay: coupled decay, added to the gradient.

    Returns:
        (new weights, new buffer). The inputs are not modified.

    Source: arXiv 1904.12043, eq. 3.
    """
    decayed_gradient = gradient + weight_decay * weights
    new_buffer = momentum * momentum_factor * buffer + decayed_gradient
    direction = decayed_gradient + momentum * new_buffer if nesterov else new_buffer
    return weights - lr * direction, new_buffer


def velocity_step[Value: (float, Tensor)](
    weights: Value,
    velocity: Value,
    gradient: Value,
    *,
    lr: float,
    momentum: float,
    lr_ratio: float = 1.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> tuple[Value, Value]:
    """Take one step in velocity form (v-form): the learning rate is inside the velocity.

    ``v' = mu c v + lr g``, ``w' = w - v'``; with Nesterov ``w' = w - (lr g + mu v')``. Symbols: v
    -> ``velocity``, mu -> ``momentum``, c -> ``lr_ratio``, g -> ``gradient`` + ``weight_decay`` w.

    Args:
        weights: w, of any shape.
        velocity: v, of the same shape; zeros at the start.
        gradient: of the same shape, without the weight decay.
        lr: the learning rate of this step, multiplier included.
        momentum: mu in [0, 1).
        lr_ratio: with momentum correction, this step's learning rate over the last one's, which
            makes the form equal to :func:`buffer_step`; 1 for none.
        nesterov: use Nesterov momentum.
        weight_decay: coupled decay, added to the gradient.

    Returns:
        (new weights, new velocity). The inputs are not modified.

    Source: arXiv 1904.12043, eq. 4 and 5; correction: Goyal et al. 2017, remark 2.
    """
    decayed_gradient = gradient + weight_decay * weights
    new_velocity = momentum * lr_ratio * velocity + lr * decayed_gradient
    change = lr * decayed_gradient + momentum * new_velocity if nesterov else new_velocity
    return weights - change, new_velocity
