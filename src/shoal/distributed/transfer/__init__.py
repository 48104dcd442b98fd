"""Tensor transfer between peers, over HTTP or shared memory and without pickle."""
