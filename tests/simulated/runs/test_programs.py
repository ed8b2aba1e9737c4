"""Generated programs take one way, wherever they are killed. `make run-programs` checks many more."""

from __future__ import annotations

import pytest

from tests.mutants.runs import GUARDS
from tests.programs.histories import USUAL, run_seed, shrink
from tests.programs.program import BASIC_KINDS, block_of, generate

ASK = ("try", ["ask_with_timeout"], [])


def passes(seed, histories=USUAL, program=None, *, has_node=False):
    failure = run_seed(seed, histories, program, has_node=has_node)
    assert failure is None, str(failure)


def done(*statements):
    """Return a loop that skips these statements for the items that are done."""
    return "done", statements, ["once"]


@pytest.mark.slow(keep=1)
@pytest.mark.long(keep=6)
@pytest.mark.parametrize("seed", range(100))
def test_a_generated_program(seed):
    passes(seed)


@pytest.mark.slow
def test_a_call_that_has_succeeded_after_an_error_and_a_kill_leads_to_no_warning_of_a_repeat():
    passes(625558367, program=generate(625558367, BASIC_KINDS))


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 104))
def test_a_generated_program_on_a_simulated_node(seed):
    passes(seed, has_node=True)


@pytest.mark.long(keep=2)
@pytest.mark.slow
@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: guard.name)
def test_a_generated_program_fails_without_each_rule(guard):
    with guard.removed():
        assert any(guard.is_found(guard.run(seed)) for seed in (*guard.seeds, *range(100)))


def test_a_handler_raises_its_own_error_once_for_a_failed_cleanup_and_once_for_the_failure_before_it():
    passes(844192877, ["recovered"], generate(844192877, BASIC_KINDS))


def test_a_handler_raises_its_error_again_after_a_time_limit():
    for seed in range(8):
        passes(seed, ["late"], block_of(("try", ["plain"], [("wait_for", ["stalled"], []), "raise"])))


@pytest.mark.slow
def test_a_later_result_does_not_overtake_a_failure_while_another_task_writes_notes():
    passes(311934895, ["sometimes"], generate(311934895, BASIC_KINDS))


@pytest.mark.slow
def test_a_program_that_fails_is_shrunk():
    with GUARDS[0].removed():
        failures = ((seed, run_seed(seed, program=block_of("state", "plain", "ask"))) for seed in range(20))
        seed, failure = next(each for each in failures if each[1] is not None)
        assert len(shrink(seed, failure).program) == 1


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["nested", "child"])
def test_an_inner_failure_holds_until_the_outer_one_is_stored(outer):
    for seed in range(8):
        passes(seed, ["everywhere"], block_of((outer, ["plain", "plain"])))


@pytest.mark.long(keep=1)
@pytest.mark.slow
@pytest.mark.parametrize("before", [[ASK, done()], [done(ASK)], [ASK, done(ASK, done(ASK), ASK)]])
def test_equal_questions_around_done_keep_their_timeouts_and_answers(before):
    for seed in (2, 4, 5, 21):
        passes(seed, ["late", "refactored"], block_of(*before, ASK))


@pytest.mark.slow
def test_a_child_keeps_its_place_in_a_race():
    for seed in range(30):
        passes(seed, ["late", "sometimes"], block_of(("race", [("child", ["plain"])], ["ask"], ["keyed"])))


@pytest.mark.slow
@pytest.mark.parametrize("later", ["plain", ("nested", ["plain"]), ("child", ["plain"])], ids=str)
def test_an_effect_after_a_loop_with_done_is_not_repeated(later):
    for seed in range(4):
        passes(seed, ["changed"], block_of("retried", ("done", [], ["once"]), "plain", later))


@pytest.mark.slow
def test_a_cut_call_is_not_made_again_if_its_fallback_has_tasks_of_its_own():
    for seed in range(3):
        passes(seed, ["everywhere"], block_of(("wait_for", ["stalled"], [("gather", ["plain"], ["keyed"])])))


@pytest.mark.slow
def test_outcomes_keep_their_order_while_a_task_with_a_semaphore_waits_for_a_thread():
    race = ("race", [("thread", ["keyed"])], ["ask"])
    for seed in range(6):
        passes(seed, ["late"], block_of("plain", ("semaphore", [race], ["plain"], ["plain"])))


@pytest.mark.slow
def test_a_cut_call_is_not_made_again_if_its_fallback_is_a_task_group():
    for seed in range(3):
        passes(seed, ["everywhere"], block_of(("wait_for", ["stalled"], [("task_group", ["plain"], [])])))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [730329, 730804])
def test_a_cut_is_remembered_if_it_comes_while_the_call_waits_for_the_history(seed):
    passes(seed, ["patched"])


@pytest.mark.slow
def test_a_finished_call_under_a_time_limit_does_not_put_off_the_answer_of_a_patch():
    timed = ("wait_for", ["keyed"], ["retried", "plain"])
    passes(4, ["patched"], block_of(("semaphore", [timed], ["ask_with_timeout"], ["ask"])))
