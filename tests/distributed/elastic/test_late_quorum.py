"""A quorum that answers a request long after it was sent."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from shoal.distributed.base import Position
from shoal.distributed.elastic.quorum_search import renew
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import ResumableStop
from tests.support.links import Board, BoardLink


def test_a_joiner_does_not_start_again_a_run_that_finished_while_it_waited(tmp_path):
    board = Board.create(tmp_path / "board", workers=2, coordinator="")
    member, joiner = (BoardLink(board.path, slot=slot) for slot in range(2))

    def answer_after_the_end(request, *_, **__):
        member.report({"commits": 1})
        board.ask_to_leave(1)
        return {request.name: request}

    rendezvous = Rendezvous(joiner, ElasticTimeouts(), "cpu", 1, joiner.leave_requested)
    rendezvous.coordinator = Mock(request_quorum=answer_after_the_end)
    rendezvous.holder = Mock(position=lambda: Position(commits=-1, lineage=""))
    with closing(rendezvous), pytest.raises(ResumableStop, match="asked to leave"):
        renew(rendezvous, shrink_only=False, intact=False)
    rendezvous.holder.bootstrap.assert_not_called()
