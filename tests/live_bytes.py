"""Count the bytes that torch's CPU allocator has handed out."""

from torch.autograd.profiler import profile, record_function

_MARK = "live bytes"


def mark():
    with record_function(_MARK):
        pass


def measure(function):
    """Return the bytes that ``function`` has allocated and not freed, at each of its calls of ``mark``."""
    with profile(profile_memory=True, use_kineto=True) as run:
        function()
    live = 0
    found = []
    for event in sorted(run.kineto_results.events(), key=lambda event: event.start_ns()):
        if event.name() == "[memory]":
            live += event.nbytes()
        elif event.name() == _MARK:
            found.append(live)
    return found
