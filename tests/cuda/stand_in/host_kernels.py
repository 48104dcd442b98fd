"""The CUDA operators that have no CPU kernel, or another one, in plain torch."""

import torch


def widen_first(operator):
    """Only CUDA's softmax kernels take half precision and return float32."""

    def run(tensor, dim, half_to_float):
        return operator(tensor.float() if half_to_float else tensor, dim, False)

    return run


def narrow_last(operator):
    def run(gradient, output, dim, input_dtype):
        return operator(gradient, output, dim, gradient.dtype).to(input_dtype)

    return run


def spread_over_channels(vector, tensor):
    return vector.view(1, -1, *[1] * (tensor.dim() - 2))


def list_other_dimensions(tensor):
    return [0, *range(2, tensor.dim())]


def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(x, list_other_dimensions(x), correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats(x, means, invstds, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    shares = (counts / total).unsqueeze(1)
    mean = (shares * means).sum(0)
    variance = (shares * (invstds**-2 - eps + (means - mean) ** 2)).sum(0)
    if running_mean is not None:
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, invstd, _eps):
    scale = invstd if weight is None else invstd * weight
    shift = -mean * scale if bias is None else bias - mean * scale
    return x * spread_over_channels(scale, x) + spread_over_channels(shift, x)


def batch_norm_backward_reduce(gradient, x, mean, invstd, *_):
    others = list_other_dimensions(x)
    total = gradient.sum(others)
    product = (gradient * (x - spread_over_channels(mean, x))).sum(others)
    return total, product, product * invstd, total.clone()


def batch_norm_backward_elemt(gradient, x, mean, invstd, weight, total, product, counts):
    count = counts.sum()
    centered = x - spread_over_channels(mean, x)
    projection = centered * spread_over_channels(invstd**2 * product / count, x)
    scale = spread_over_channels(invstd if weight is None else invstd * weight, x)
    return (gradient - spread_over_channels(total / count, x) - projection) * scale


def lstm_cell(input_gates, hidden_gates, cell, input_bias=None, hidden_bias=None):
    gates = input_gates + hidden_gates
    if input_bias is not None:
        gates = gates + input_bias + hidden_bias
    i, f, g, o = gates.chunk(4, 1)
    i, f, g, o = i.sigmoid(), f.sigmoid(), g.tanh(), o.sigmoid()
    next_cell = f * cell + i * g
    return o * next_cell.tanh(), next_cell, torch.cat([i, f, g, o], 1)


def lstm_cell_backward(hidden_gradient, cell_gradient, cell, next_cell, gates, has_bias):
    i, f, g, o = gates.chunk(4, 1)
    hidden_gradient = 0 if hidden_gradient is None else hidden_gradient
    cell_gradient = 0 if cell_gradient is None else cell_gradient
    squashed = next_cell.tanh()
    total = cell_gradient + hidden_gradient * o * (1 - squashed**2)
    gradients = [
        total * g * i * (1 - i),
        total * cell * f * (1 - f),
        total * i * (1 - g**2),
        hidden_gradient * squashed * o * (1 - o),
    ]
    gradient = torch.cat(gradients, 1)
    return gradient, total * f, gradient.sum(0) if has_bias else None


KERNELS = {
    "_thnn_fused_lstm_cell": lstm_cell,
    "_thnn_fused_lstm_cell_backward_impl": lstm_cell_backward,
    "batch_norm_stats": batch_norm_stats,
    "batch_norm_gather_stats_with_counts": batch_norm_gather_stats,
    "batch_norm_elemt": batch_norm_elemt,
    "batch_norm_backward_reduce": batch_norm_backward_reduce,
    "batch_norm_backward_elemt": batch_norm_backward_elemt,
    "_softmax": widen_first(torch._softmax),
    "_log_softmax": widen_first(torch._log_softmax),
    "_softmax_backward_data": narrow_last(torch._softmax_backward_data),
    "_log_softmax_backward_data": narrow_last(torch._log_softmax_backward_data),
}
