"""What the checks that run after a step read of a session, without a model."""

from types import SimpleNamespace as Fake

from shoal.scaling import Unscaled


def make_session(**length):
    """Return a run over 100 samples that has started with 2 workers of 5 samples each."""
    progress = Fake(step=0, cursor=0, skipped=0, completed_epochs=0)
    source = Fake(
        length=100,
        limit_steps=None,
        reader=Fake(settings=Fake(drop_last=False, is_prebatched=False, sampler=None)),
        batching=Fake(samples=100, passes=1, global_batch=lambda workers: 5 * workers),
    )
    scaling = Fake(
        rule=Unscaled(),
        first_batch=10,
        first_step=Fake(workers=2),
        is_first_step_assumed=False,
        is_imposed=False,
        is_default=False,
        has_reported_change=False,
    )
    rates = Fake(
        pace=None,
        is_user_owned=True,
        clock=None,
        imposed=None,
        finder=Fake(search=list, list_all=list),
    )
    return Fake(
        progress=progress,
        executor=Fake(
            progress=progress,
            scaling=scaling,
            rates=rates,
            nominal_batch=10,
            reducer=Fake(is_released=False),
        ),
        epochs=Fake(source=source),
        length=Fake(**dict.fromkeys(["growth", "max_steps", "max_samples", "max_epochs"]) | length),
        steps=Fake(are_local=False, on_commit=[]),
        rounds=None,
    )


def commit(session, global_batch=10, *, rank=0, steps=1, is_accumulated=False):
    """Advance the run by one exchange, and return its step."""
    progress = session.progress
    progress.step += steps
    progress.cursor += steps * global_batch
    progress.completed_epochs = (progress.cursor - 1) // 100
    session.executor.nominal_batch = global_batch
    span = {"start": progress.cursor - global_batch, "stop": progress.cursor}
    plan = Fake(**span, global_batch=global_batch, membership=Fake(ranks=(rank,)))
    return Fake(plan=plan, deferred=[plan] * (steps - 1), is_accumulated=is_accumulated)
