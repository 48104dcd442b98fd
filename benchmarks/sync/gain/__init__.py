"""Measure how much of all-reduce's improvement over one worker a sync rule keeps.

    python -m benchmarks.sync.gain
    python -m benchmarks.sync.gain --scripts tuning --seeds 1 --sync diloco:outer_momentum=0.3

A rule's gain is (alone - rule) / (alone - all-reduce), in the held-out loss of the saved model after
equally many updates per worker. Each loss is a mean over the seeds. A script, a number of workers and
a length give one gain, and the table has their mean and the lowest.

``data.py`` says how to install the data. Results are kept beside them, so an interrupted run continues.
"""
