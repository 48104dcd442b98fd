from __future__ import annotations

from torch import Tensor

from shoal.simulation.alone import Alone
from shoal.simulation.crew import Member
from shoal.simulation.outlook import outlook
from shoal.sync.asynchronous import sync_with_server
from shoal.sync.policies import apply_policies


class ServerRun(Alone):
    """Asynchronous EASGD, EAMSGD or Downpour.

    Each worker pulls from and pushes to the server. Workers queue for the server's two ports.
    """

    def _center(self) -> Tensor | None:
        return self.exchange.server

    def _begin(self, member: Member) -> None:
        row = self.crew.rank(member.number)
        assert row is not None
        ahead = outlook(
            self.rule, self.states[member.number], self.crew.x[row : row + 1], self.exchange
        )
        self._send(member, ahead.steps, ahead.silent)

    def _stop(self, row: int) -> None:
        crew, member = self.crew, self.crew.members[row]
        mine, alone = crew.x[row : row + 1], self.exchange.only(row)
        outcome = sync_with_server(
            self.rule, self.states[member.number], mine, alone, self.signals[member.number]
        )
        if outcome.pulls:
            held = crew.stack.carried(1, {}, first=row)
            crew.stack.take(apply_policies(self.rule, outcome, held, alone), 1, first=row)
        mine.copy_(outcome.x)
        self.states[member.number] = outcome.state
        self.published[member.number] = mine[0].clone()
        self._carry(self.exchange.traffic.take(), member)
        crew.leases.commit_round([member.number])
        crew.record.rounds += 1
        for event in outcome.events:
            crew.happened(event.kind, member.ready, step=event.step, **event.values)
