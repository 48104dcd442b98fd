"""``max_steps`` counts batches. Only a script that may have meant updates is told so."""

import pytest
import torch

import shoal
from tests.printed import count_printed


@pytest.mark.parametrize(
    ("is_update", "planned", "warnings"),
    [
        (lambda i: i % 2 == 1, 12, 1),
        (lambda i: i == 11, 12, 1),
        (lambda i: i % 2 == 1, 6, 0),
        (lambda i: i != 1, 12, 0),
    ],
    ids=["accumulates", "one update", "planned for its updates", "skips a batch"],
)
def test_the_warning(is_update, planned, warnings, caplog):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, planned)
    with shoal.init(model, optimizer) as fleet:
        for i, x in enumerate(fleet.steps(torch.ones(24, 2), local_batch=2, max_steps=12)):
            model(x).mean().backward()
            if is_update(i):
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
    assert count_printed(caplog, "max_steps=12 counts batches") == warnings
