"""What follows a worker's exit, for the supervisor, a joined machine and restart mode."""

import dataclasses
import pickle

import pytest

from shoal.launcher.membership.exit_decision import (
    Action,
    ExitHistory,
    RunFacts,
    Scope,
    WorkerExit,
    WorkerOutput,
    decide_exit,
    repeats_error,
)
from shoal.launcher.membership.restart_policy import DeviceHistory

OUTPUT = WorkerOutput(last_line="the last line", traceback="the traceback", summary="the summary")
WORKER_FIELDS = {field.name for field in dataclasses.fields(WorkerExit)}
# Any other word in the table sets the field of that name to True.
FACTS = {
    "hang": {"imposed_reason": "hang"},
    "drain": {"imposed_reason": "drain"},
    "unstarted": {"imposed_reason": "unstarted"},
    "asked": {"was_asked_to_leave": True},
    "healthy": {"others_train": True, "enough_train": True, "enough_remain": True},
    "sharded": {"replica_size": 2},
    "grouped": {"group": 1},
    "untrained_run": {"ever_committed": False},
    "cannot_resume": {"may_restart": False},
    "no_restarts": {"max_restarts": 0},
    "many_restarts": {"max_restarts": 9},
    "same_error": {"samples": 0},
    "together": {"started_at": 0},
    "bad_device": {"output": dataclasses.replace(OUTPUT, device_error="ECC")},
    "debugger": {"output": dataclasses.replace(OUTPUT, last_line="bdb.BdbQuit")},
    "silent": {"output": WorkerOutput()},
}
# Each row has the scopes, the exit code, the facts, the logged reason, the responses to such exits in a
# row under --max-restarts 2, and a part of the last message. "+S" is a replacement after S seconds.
TABLE = """
LOCAL JOINED  |   0 |                               | finished   | shrink |
LOCAL         |   0 | asked                         | left       | none |
LOCAL         |  75 | asked                         | left       | none |
LOCAL         | -15 | asked                         | left       | none |
LOCAL         |  -9 | asked                         | killed     | none |
LOCAL         |   1 | asked                         | crash      | none |
LOCAL JOINED  |  -9 | drain                         | drain      | none |
LOCAL JOINED REMOTE | 76 | sharded no_restarts      | no-replica | restart |
LOCAL JOINED  |  76 | sharded is_stopping           | no-replica | none |
LOCAL JOINED  |  76 |                               | crash      | +0 |

LOCAL JOINED  |   0 | is_stopping                   | stopped    | none |
LOCAL JOINED  |  75 | is_stopping                   | stopped    | none |
LOCAL JOINED  | -15 | is_stopping                   | stopped    | none |
LOCAL JOINED  |   1 | is_stopping                   | crash      | none |
LOCAL JOINED  |  -9 | is_stopping hang              | hang       | none |
LOCAL JOINED  |  65 | is_stopping group_trains      | diverged   | none |
LOCAL         |  65 | is_stopping asked             | diverged   | stop 1 | the last line
LOCAL         |   2 | is_stopping                   | user-error | stop 2 | the last line
JOINED        |   2 | is_stopping                   | user-error | none |

LOCAL         |   2 |                               | user-error | stop 2 | the last line
LOCAL         |   2 | healthy has_trained           | user-error | stop 2 | the last line
LOCAL         |   2 | healthy                       | user-error | shrink | w0 is not replaced: the last line
LOCAL         |   2 | others_train needs_worker     | user-error | stop 75 shrink | not replaced
LOCAL         |   2 | others_train needs_worker bad_device | user-error | shrink aside | replaced: ECC
LOCAL         |   2 | healthy no_device bad_device  | user-error | shrink | replaced: ECC
LOCAL         |   2 | healthy may_try_remedy        | user-error | exclude_node | no longer used
JOINED        |   2 |                               | user-error | fail_at_end 2 | the last line
JOINED        |   2 | bad_device                    | user-error | fail_at_end 2 aside | the last line

LOCAL         |  75 | spans_nodes                   | resumable  | stop 75 | the last line
LOCAL         |  75 | healthy has_trained           | resumable  | stop 75 | the last line
LOCAL         |  75 | healthy has_trained spans_nodes | resumable | +0, +0.5, shrink | too many failures
LOCAL         |  75 | others_train together         | resumable  | +0, +0.5, stop 75 shrink | the last line
JOINED        |  75 |                               | resumable  | none |
JOINED        |  75 | others_train                  | resumable  | +0, +0.5, shrink |
JOINED        |  75 | others_train together         | resumable  | +0, +0, +0, +0 |

LOCAL         |  65 | healthy                       | diverged   | stop 1 | the last line
JOINED        |  65 |                               | diverged   | fail_at_end 1 | the last line
LOCAL         |  65 | group_trains advancing        | diverged   | +0, +0.5, stop 1 shrink | the last line
JOINED        |  65 | group_trains advancing | diverged   | +0, +0.5, fail_at_end 1 shrink | the last line
LOCAL JOINED  |  65 | group_trains grouped together | diverged   | +0, +0, +0, +0 |
REMOTE        |  65 |                               | diverged   | stop 1 | non-finite loss
REMOTE        |  65 | has_local_workers             | diverged   | none |
REMOTE        |  65 | has_local_workers grouped     | diverged   | stop 1 | non-finite loss
REMOTE        |  65 | group_trains grouped          | diverged   | none |

LOCAL JOINED  |  -9 | advancing                     | killed     | +0, +0, +0, +0 |
LOCAL JOINED  | -15 |                               | killed     | +0 |
LOCAL JOINED  | -11 |                               | crash      | +0 |
LOCAL         | -11 | no_restarts advancing         | crash      | stop 1 shrink | w0 was killed by the summary.
LOCAL JOINED  |  -9 | hang asked                    | hang       | +0 |
LOCAL         |  -9 | healthy                       | killed     | +0, +0.5, shrink aside | too many failures
LOCAL         |  -9 | healthy | killed | +0, +0.5, shrink aside, shrink aside | last one: the summary
LOCAL         |  -9 | | killed     | +0, +0.5, stop 75 shrink aside | --max-restarts 2
LOCAL         |  -9 | | killed | +0, +0.5, stop 75 shrink aside, stop 75 shrink aside | in a row
LOCAL         |  -9 | has_trained                   | killed     | +0, +0.5 |
JOINED        |  -9 | | killed     | +0, +0.5, fail_at_end 1 shrink aside | the traceback
LOCAL         |  -9 | new_device                    | killed     | +0, +0.5, stop 75 shrink | lack of memory
LOCAL         |  -9 | new_device healthy            | killed     | +0, +0, +0, +0 |
JOINED        |  -9 | new_device                    | killed     | +0, +0, +0, +0 |
LOCAL         |  -9 | no_device healthy             | killed     | +0, +0.5, shrink | too many failures
LOCAL         |  -9 | no_device healthy advancing   | killed     | +0, +0, +0, +0 |
LOCAL         |  -9 | no_device has_trained together | killed    | +0, +0, +0, +0 |
LOCAL         |  -9 | no_restarts advancing         | killed     | stop 75 shrink | --max-restarts 0
LOCAL         |  -9 | no_restarts untrained_run enough_remain | killed | stop 1 shrink | --max-restarts 0
LOCAL         |  -9 | no_restarts advancing healthy | killed     | shrink | too many failures
LOCAL         |   1 | no_restarts silent            | crash      | stop 1 shrink | w0 exited with code 1.
LOCAL         |   1 | unstarted                     | unstarted  | +0, +0.5, stop 75 shrink aside | the summary

LOCAL         |   1 | same_error enough_remain      | crash      | +0, stop 1 shrink | the traceback
JOINED        |   1 | same_error | crash      | +0, fail_at_end 1 shrink aside | the traceback
LOCAL         |   1 | same_error enough_remain others_train has_trained | crash | +0, stop 1 shrink | traceback
LOCAL JOINED  |   1 | same_error healthy            | crash      | +0, +0.5 |
LOCAL JOINED  |   1 | same_error together           | crash      | +0, +0.5 |
LOCAL JOINED  |  -9 | same_error                    | killed     | +0, +0.5 |
LOCAL         |   1 | same_error may_try_remedy     | crash      | +0, repeat_setup, +0.5 |
LOCAL         |   1 | debugger healthy              | crash      | stop 1 shrink | the traceback
LOCAL         |   1 | untrained_run many_restarts   | crash      | +0, +0.5, stop 1 shrink | the traceback
LOCAL         |  -9 | untrained_run many_restarts   | killed     | +0, +0.5, +1, +2 |

LOCAL         |   1 | is_finished has_success       | crash      | fail_at_end 1 shrink | the traceback
LOCAL         |   1 | is_finished has_writer        | crash      | shrink |
LOCAL         |  -9 | is_finished has_writer is_past_loop | killed | fail_at_end 1 shrink | w0 was killed after
LOCAL         |  -9 | is_finished has_success       | killed     | shrink |
LOCAL         |  -9 | is_finished has_success is_writer hang | hang | fail_at_end 1 shrink | w0 hung after
REMOTE        |   2 | is_writer                     | elsewhere  | none |
REMOTE        |   0 | is_finished is_writer         | elsewhere  | none |
REMOTE        |  75 | is_finished is_writer         | elsewhere  | none |
REMOTE        |  -9 | is_finished is_writer         | elsewhere  | fail_at_end 1 | code -9 after training
REMOTE        |   1 | is_finished is_past_loop      | elsewhere  | fail_at_end 1 | code 1 after training
REMOTE        |  -9 | is_finished is_past_loop      | elsewhere  | none |
REMOTE        |   1 | is_finished                   | elsewhere  | none |

ATTEMPT       |   1 |                               | crash      | +0, +0.5, stop 1 | --max-restarts 2
ATTEMPT       |  -9 |                               | killed     | +0, +0.5, stop 75 | --max-restarts 2
ATTEMPT       |   0 | hang                          | hang       | +0, +0.5, stop 75 | --max-restarts 2
ATTEMPT       |  75 |                               | resumable  | +0, +0.5, stop 1 | --max-restarts 2
ATTEMPT       |   1 | advancing                     | crash      | +0, +0, +0, +0 |
ATTEMPT       |   1 | is_finished                   | crash      | stop 1 | Another rank had finished
ATTEMPT       |  -9 | cannot_resume                 | killed     | stop 1 | may start at step 0
ATTEMPT       |   2 |                               | user-error | stop 2 | That is the code of wrong arguments
ATTEMPT       |   2 | has_trained                   | user-error | +0, +0.5, stop 2 | the last line
ATTEMPT       |   1 | untrained_run many_restarts   | crash      | +0, +0.5, stop 1 | 3 times before
ATTEMPT       |  -9 | untrained_run many_restarts   | killed     | +0, +0.5, +1, +2 |
ATTEMPT       |   1 | untrained_run many_restarts is_max_restarts_given | crash | +0, +0.5, +1, +2 |
"""


def list_cases():
    for line in filter(None, TABLE.splitlines()):
        scopes, code, facts, *expected = map(str.strip, line.split("|"))
        for scope in scopes.split():
            case = Scope[scope], int(code), facts.split(), *expected
            yield pytest.param(*case, id=f"{scope} {code} {facts}")


def build(scope, code, words=(), now=10):
    """Return the facts about a worker that started when the one before it exited."""
    fields = {"name": "w0", "code": code, "now": now, "started_at": now - 10, "output": OUTPUT}
    fields |= {"scope": scope, "max_restarts": 2, "commits": 5}
    progress = {"has_trained": True, "has_advanced": True, "reached": (0, 1, now), "commits": now}
    facts = FACTS | {"advancing": progress, "new_device": {}, "no_device": {}}
    for word in words:
        fields |= facts.get(word, {word: True})
    worker = WorkerExit(**{name: fields.pop(name) for name in WORKER_FIELDS & fields.keys()})
    return worker, RunFacts(**fields)


def describe(decision, now):
    response = decision.response
    words = []
    if response.action is Action.REPLACE:
        words.append(f"+{max(0, response.due_at - now):g}")
    elif response.action is not Action.NONE:
        words.append(response.action.name.lower())
    if response.exit_code:
        words.append(str(response.exit_code))
    if response.shrinks:
        words.append("shrink")
    if decision.device and decision.device.exclusion:
        words.append("aside")
    return " ".join(words) or "none"


@pytest.mark.parametrize(
    ("scope", "code", "facts", "reason", "responses", "message"), list(list_cases())
)
def test_what_follows_an_exit(scope, code, facts, reason, responses, message):
    history = ExitHistory()
    device = None if "no_device" in facts else DeviceHistory()
    for number, expected in enumerate(responses.split(", "), 1):
        arguments = *build(scope, code, facts, now=10 * number), history, device
        before = pickle.dumps(arguments)
        decision = decide_exit(*arguments)
        assert pickle.dumps(arguments) == before
        assert (decision.reason, describe(decision, 10 * number)) == (reason, expected)
        history = decision.history
        device = DeviceHistory() if "new_device" in facts else decision.device
    assert message in decision.response.message
    assert bool(message) == bool(decision.response.message)


@pytest.mark.parametrize(
    ("code", "facts", "failures"),
    [(0, ["advancing"], 0), (75, ["advancing"], 0), (0, [], 2), (2, ["advancing"], 2)],
)
def test_only_a_trained_worker_that_leaves_clears_its_devices_failures(code, facts, failures):
    decision = decide_exit(*build(Scope.LOCAL, code, facts), ExitHistory(), DeviceHistory(2))
    assert decision.device.failures == failures


@pytest.mark.parametrize(("scope", "waits"), [(Scope.JOINED, True), (Scope.LOCAL, False)])
def test_a_joined_machine_keeps_the_device_free_during_a_backoff(scope, waits):
    decision = decide_exit(*build(scope, 65, ["group_trains"]), ExitHistory(), DeviceHistory())
    assert (decision.device.ready_at == decision.response.due_at) == waits


def test_asking_whether_an_error_repeats_does_not_record_it():
    history = ExitHistory()
    first, run = build(Scope.JOINED, 1, ["same_error"])
    second, _ = build(Scope.JOINED, 1, ["same_error"], now=20)
    assert not repeats_error(first, history) and not repeats_error(second, history)
    assert repeats_error(second, decide_exit(first, run, history).history)
