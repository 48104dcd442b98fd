"""The rule that forms quorums."""

from shoal.distributed.control.quorum import QuorumRule


def attended(*names, **options):
    rule = QuorumRule(**options)
    for name in names:
        rule.attend(name)
    return rule


def form(rule, *asking, dead=(), now=0.0, members=()):
    for name in asking:
        rule.ask(name, now, members)
    return sorted(rule.form(lambda name: name not in dead, now))


def test_a_quorum_waits_for_all_who_attend_and_consumes_their_requests():
    rule = attended("a", "b")
    assert form(rule, "a", now=1e9) == []
    assert form(rule, "b") == ["a", "b"]
    assert form(rule) == []


def test_a_death_or_a_leave_ends_the_wait():
    rule = attended("a", "b", "c", "d")
    assert form(rule, "a", "d", dead="bd") == []
    rule.leave("c")
    assert form(rule, dead="bd", members="c") == ["a"]


def test_members_do_not_wait_for_a_joiner_but_a_joiner_waits_for_them():
    rule = attended("a", "b")
    assert form(rule, "a", "b") == ["a", "b"]
    rule.attend("c")
    assert form(rule, "a", "b", members="ab") == ["a", "b"]
    assert form(rule, "a", members="ab", dead="b") == ["a"]
    assert form(rule, "c") == []
    assert form(rule, "a", members="ab") == []
    assert form(rule, "b") == ["a", "b", "c"]


def test_a_new_supervisor_waits_for_the_members_that_a_request_names():
    rule = QuorumRule()
    assert form(rule, "a", members="bc", dead="c") == []
    assert form(rule, "b", members="ac", dead="c") == ["a", "b"]


def test_only_a_majority_goes_on_after_the_join_timeout():
    rule = attended("a", "b", "c", "d", join_seconds=5.0)
    assert form(rule, "a", "b") == []
    assert form(rule, now=9.0) == []
    rule.withdraw("a")
    rule.withdraw("b")
    assert form(rule, "a", "b", "c", now=10.0) == []
    assert form(rule, now=15.0) == ["a", "b", "c"]
    assert form(rule, "a", "b", "c", now=15.1, members="abcd") == ["a", "b", "c"]


def test_a_member_that_was_presumed_dead_once_is_awaited_again():
    rule = attended("a", "b")
    assert form(rule, "a", members="ab", dead="b") == ["a"]
    assert form(rule, "a", members="ab") == []


def test_a_name_counts_only_while_a_waiting_request_has_it():
    rule = QuorumRule()
    assert form(rule, "a", "b", members="abc") == []
    assert form(rule, "a", members="ab") == []
    assert form(rule, "b", members="ab") == ["a", "b"]


def test_a_representative_that_has_reconnected_is_not_awaited_under_its_old_name():
    rule = attended("g1.w1.2")
    assert form(rule, "g0.w0.1", members=["g0.w0.1", "g1.w1.1"]) == []
    assert form(rule, "g1.w1.2") == ["g0.w0.1", "g1.w1.2"]


def test_an_overdue_member_is_awaited_again_once_it_has_asked():
    rule = attended("a", "b", "c", join_seconds=5.0)
    assert form(rule, "a", "b") == []
    assert form(rule, now=5.0) == ["a", "b"]
    for _ in range(2):
        assert form(rule, "a", "b", now=6.0, members="abc") == ["a", "b"]
    assert form(rule, "a", "b", "c", now=7.0) == ["a", "b", "c"]
    assert form(rule, "a", "b", now=8.0, members="abc") == []


def test_a_new_supervisor_also_waits_for_those_whom_no_request_names():
    assert form(attended("a", "b"), "a", members="a") == []
