"""The counters that all workers share: commits and their lineage, epochs and evaluations."""

from dataclasses import replace

from shoal.fleet.state.progress import (
    EvaluationState,
    GatherMessage,
    MessageKind,
    StopPoint,
    TopRecord,
    TrainingProgress,
    extend_lineage,
)


def train(memberships):
    """Commit a step of four samples in each membership."""
    progress = TrainingProgress(commits=0, samples=10)
    for token in memberships:
        progress.commit(token=token, cursor=progress.cursor + 4)
    return progress


def load(state):
    progress = TrainingProgress()
    progress.load_state_dict(state)
    return progress


def chunk(start, stop):
    return GatherMessage(MessageKind.CHUNK, start, stop, 6, bytes(range(start, stop)))


def test_histories_are_equal_only_if_the_same_memberships_committed():
    assert train("aab") == train("aab")
    histories = [train(memberships) for memberships in ("aaa", "aab", "aba", "baa")]
    assert {(each.commits, each.step, each.cursor) for each in histories} == {(3, 3, 12)}
    assert len({each.lineage for each in histories}) == 4
    assert len({each.row for each in histories}) == 4


def test_a_collective_between_steps_changes_only_the_position():
    before, after = train("a"), train("a")
    after.commit(token="a")
    assert after.lineage != before.lineage
    assert after == replace(before, commits=2, lineage=after.lineage)


def test_the_stored_hashes_keep_their_definition():
    """The expected value is from `printf 'parent|a|1' | b2sum -l 64`."""
    assert extend_lineage("parent", "a", 1) == "b0dc80c875166640"
    progress = train("a")
    assert progress.lineage == extend_lineage("", "a", 1)
    assert progress.row == extend_lineage("", "a", 1, 4)


def test_an_epoch_that_ends_early_skips_its_rest_once():
    progress = train("aaa")
    assert (progress.epoch, progress.offset) == (1, 2)
    for _ in range(2):
        progress.end_epoch()
        assert (progress.epoch, progress.offset, progress.position) == (2, 0, 20)
        assert (progress.cursor, progress.epoch_start_step) == (12, 3)


def test_a_new_length_keeps_the_epochs_number():
    progress = train("aaa")
    progress.resize_epochs(10)
    assert progress.position == 12
    progress.end_epoch()
    progress.resize_epochs(7)
    assert (progress.epoch, progress.position, progress.cursor) == (2, 14, 12)


def test_without_a_length_the_epoch_is_the_number_of_completed_ones():
    progress = TrainingProgress(cursor=5, completed_epochs=2)
    progress.end_epoch()
    assert (progress.epoch, progress.offset, progress.position) == (2, 0, 5)


def test_a_resume_clears_the_stop():
    progress = replace(train("a"), stopped=StopPoint.IN_EPOCH, catch_up_due=True, limits=[1])
    progress.resume()
    assert progress == train("a")


def test_a_state_is_a_plain_copy():
    progress = replace(train("ab"), completed_epochs=5, migrated_fingerprint=[1.0])
    progress.stopped = StopPoint.BETWEEN_EPOCHS
    state = progress.state_dict()
    assert (state["bodies"], type(state["stopped"])) == (5, int)
    loaded = load(state)
    state["limits"].append(1)
    assert loaded == progress and not progress.limits
    assert loaded.stopped is StopPoint.BETWEEN_EPOCHS


def test_a_message_survives_encoding():
    assert GatherMessage.decode(chunk(1, 4).encode()) == chunk(1, 4)


def test_an_evaluation_takes_each_sample_once_and_in_order():
    state = EvaluationState()
    state.add_round([GatherMessage(MessageKind.VALUE, payload=b"v"), chunk(0, 0)])
    state.add_round([chunk(0, 2), chunk(2, 2), chunk(4, 6)])  # The worker with 2 to 4 has died.
    joiner = EvaluationState()
    joiner.load_state_dict(state.state_dict())
    assert joiner == EvaluationState(calls=1, cursor=2, parts=[b"\0\1"], finished=[b"v"])
    joiner.add_round([chunk(0, 2), chunk(2, 4), chunk(4, 6)])
    assert joiner == EvaluationState(calls=2, finished=[b"\0\1", b"\2\3", b"\4\5"])


def test_a_joiner_receives_the_evaluations_that_it_cannot_repeat():
    top = TopRecord(3, is_open=True, values={"model": b"m"}, scores={"0": b"s"}, goes_on=True)
    state = EvaluationState(top=top, setup_scores={"0": b"first", "1": b"second"})
    joiner = EvaluationState()
    joiner.load_state_dict(state.state_dict())
    assert joiner == state
