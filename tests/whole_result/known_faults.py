"""Faults that are known. They are not accepted: remove each with its fix.

The tests of frameworks and tools leave them out, so that they can compare everything else.
"""

_LAST_KEYS = (
    # Lightning's checkpoints count the attempt of a step that a failure has ended.
    *(("optimizer", "step", span, "ready") for span in ("total", "current")),
    *(
        ("optimizer", "zero_grad", span, counter)
        for span in ("total", "current")
        for counter in ("ready", "started", "completed")
    ),
)


def is_known_fault(difference):
    return any(difference.keys[-len(keys) :] == keys for keys in _LAST_KEYS)
