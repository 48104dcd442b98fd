"""Spans behave as lists of positions, and the groups' segments partition each epoch."""

import pytest

from shoal.data.spans import GroupSegment, clip_spans, drop_first, take_first
from shoal.errors import UsageError

SPANS = [(1, 3), (3, 4), (7, 10)]
POSITIONS = [1, 2, 3, 7, 8, 9]


def listed(spans):
    assert all(start < stop for start, stop in spans), "no span is empty"
    return [position for span in spans for position in range(*span)]


def test_spans_are_cut_like_a_list():
    for count in range(9):
        assert listed(take_first(SPANS, count)) == POSITIONS[:count]
        assert listed(drop_first(SPANS, count)) == POSITIONS[count:]
        assert listed(clip_spans(SPANS, (count, 9))) == [p for p in POSITIONS if count <= p < 9]


@pytest.mark.parametrize("samples", [3, 10])
def test_the_groups_read_each_position_once(samples):
    segments = [GroupSegment(group=group, groups=3, samples=samples) for group in range(3)]
    read = [
        segment.position(epoch * segment.size + offset)
        for epoch in range(3)
        for segment in segments
        for offset in range(segment.size)
    ]
    assert read == list(range(3 * samples))
    assert {segment.size - samples // 3 for segment in segments} <= {0, 1}


def test_a_group_continues_at_the_same_fraction_as_another():
    of_three, of_four = (GroupSegment(group=group, groups=2, samples=7) for group in range(2))
    assert [of_three.match_progress(cursor, of_four) for cursor in (0, 3, 4, 10)] == [0, 2, 3, 7]


def test_each_group_needs_a_sample():
    with pytest.raises(UsageError, match="2 samples for 3 groups"):
        GroupSegment(group=0, groups=3, samples=2)
