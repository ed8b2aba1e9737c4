"""Hold a strict run whose replay has diverged, until a person decides or the earlier code comes back.

A hold is a suspension with a timer, and with a question that Tallystick asks. The answer is the decision, and wakes
the run. So nodes need to know nothing about holds.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, cast

from tallystick._model.digests import digest_of
from tallystick._model.json import JSON, to_time
from tallystick._model.question_names import id_of_hold
from tallystick._model.shaped import without_shape
from tallystick.errors import NotFound, TallystickError
from tallystick.runs.call import Call
from tallystick.runs.changes.divergence import Decision
from tallystick.runs.changes.replaced_steps import ChangedStep
from tallystick.runs.dry_runs import is_dry_run
from tallystick.runs.identity import ASK, CHILD, LIMIT, STEP
from tallystick.runs.log import AgentLog
from tallystick.runs.notes import HELD, Note
from tallystick.runs.previews import preview_of
from tallystick.runs.questions import Question, Questions
from tallystick.runs.run import Run
from tallystick.runs.stored_calls import StoredCall
from tallystick.v1 import workflow_pb2
from tallystick.workflows.cancellation import Cancellation
from tallystick.workflows.suspension import Suspension
from tallystick.workflows.waits import Waits

HOLD_S: Final = 300.0
"""A held run is replayed again after this long, in case its earlier code has come back."""

BEFORE_RESULTS: Final = ". The log has "
"""From here on, the text of a hold shows stored results and arguments, which belong in no error."""

NEEDS_ID: Final = "x-needs-id"
"""The keyword in the schema of a later hold. A decision must name such a hold, or one sent twice would decide it."""

_SHOWN: Final = 5
_KEY: Final = digest_of(HELD)
_HAD_DECISION: Final = digest_of("had a decision")

logger = logging.getLogger(__name__)


def resolve_command(namespace: str, agent: str, run_id: str, hold: str, *decision: str) -> str:
    """Return the command line that decides about a held run. `hold` may be empty for the run's first decision."""
    options = [*(["--namespace", namespace] if namespace != "default" else []), *(["--hold", hold] if hold else [])]
    return shlex.join(["tallystick", "run", "resolve", *options, agent, run_id, *decision])


class Hold:
    """The hold of one execution, and the decision about that of the execution before it."""

    def __init__(
        self,
        run: Run,
        stored: workflow_pb2.RunInfo,
        people: Questions,
        waits: Waits,
        suspension: Suspension,
        cancellation: Cancellation,
        *,
        is_strict: bool,
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        self._run, self._notes, self._stored, self._people = run, run.replay.notes, stored, people
        self._waits, self._suspension, self._cancellation = waits, suspension, cancellation
        run.replay.divergence.is_strict = is_strict
        self._earlier: Note | None = None
        self._log = cast("AgentLog", run.replay.log)
        self._answer = ""
        self._is_unanswered = False
        self._has_released_cancel = False

    async def load(self) -> None:
        """Read the decision, if the run was held. Such a run stays held also if this worker isn't strict."""
        self._earlier = self._notes.get(HELD, _KEY)
        if self._earlier is not None:
            self._run.replay.divergence.is_strict = True
            try:
                with suppress(NotFound):
                    self._answer = str(
                        without_shape(await self._people.wait(self._stored.agent, self._id(self._earlier), 0))
                    )
            except TimeoutError:
                self._is_unanswered = True
            if self._answer and self._notes.get(HELD, _HAD_DECISION) is None:
                self._notes.add(HELD, _HAD_DECISION, {})
            if rival := self._unused_keeps().get(_kept_by(self._earlier, self._answer)):
                self._notes.withdraw([rival])  # The question has said that this decision replaces that one.
            if (step := _changed_step(self._earlier)) and self._answer == f"keep {step.label}":
                self._answer = ""
                self._run.replay.replaced_steps.keep(step)
                if not is_dry_run():
                    await self._notes.write()

    @property
    def may_delay_cancel(self) -> bool:
        """Whether the run can be held before its cancel. After `repeat`, the new call gets the cancel."""
        is_released = self._has_released_cancel or self._answer.startswith("repeat")
        return self._run.replay.divergence.is_strict and not is_released

    @property
    def may_be_ahead(self) -> bool:
        """Whether a replay that is being suspended may not have got back to the held call yet."""
        suspension = self._suspension
        if suspension.is_handed_back:
            return True
        outer = set(self._earlier.value.get("outer", ()) if self._earlier else ())
        if self._answer:
            calls = self._cancellation.progress.open.values()
            return suspension.waits_at_limits > 0 or any(each.name in outer for each in calls)
        return self._is_unanswered and any(each.call in outer for each in suspension.waits)

    async def decide(self, call: Call, passed: Sequence[StoredCall], problem: str) -> Decision | None:
        """Return the decision about a call, or hold the run. Return None if the call only gets a warning."""
        if not self._run.replay.divergence.is_strict or self._cancellation.is_delivered:
            return None
        choices = {each.short_name: each for each in passed}
        if decision := self._take_decision(call, choices):
            return decision
        # A task of its own stores the hold, so that no timeout or `except` around the call can undo it.
        self.task = self.task or asyncio.create_task(self._hold(call, passed, problem))
        if permits := self._run.replay.permits:  # The hold waits for parallel tools, which may need this one's permit.
            permits.lend(call)
        raise await self._suspension.hold(call.caller.scope)

    async def end_earlier(self) -> None:
        """Withdraw the question of the earlier hold, since the run has got past it."""
        if (earlier := self._earlier) is not None:
            self._earlier = None
            await self._people.withdraw(self._stored.agent, question_id=self._id(earlier))
            if self._notes.get(HELD, _KEY) is earlier:
                self._notes.withdraw([earlier])

    def _take_decision(self, call: Call, choices: dict[str, StoredCall]) -> Decision | None:
        if self._earlier and (decision := self._decision_in(self._earlier, self._answer, call, choices)):
            self._answer = ""
            self._has_released_cancel = bool(self._earlier.value.get("is_cancelled")) and not decision.keeps
            return decision
        saved = self._notes.get(HELD, digest_of(call.name))
        return self._decision_in(saved, saved.value["answer"], call, choices) if saved else None

    def _decision_in(self, note: Note, answer: str, call: Call, choices: dict[str, StoredCall]) -> Decision | None:
        held, (verb, _, chosen) = note.value, answer.partition(" ")
        if verb not in ("keep", "repeat") or not held["stored"]:
            return None
        # The arguments may differ in every replay. The decision then holds if nothing else can be meant.
        is_alone = sum(each.label == call.label for each in self._run.replay.divergence.checked) == 1
        is_only = is_alone and held.get("label", call.label) == call.label and not held["has_others"]
        is_meant = call.name == held["new"] or (is_only and list(choices) == held["stored"])
        if not is_meant or (stored := choices.get(_chosen_call(note, answer))) is None:
            return None
        if verb == "keep" and stored.origin.is_of_other_turn(call.identity):
            return None  # The code has changed since the decision.
        return Decision(stored, keeps=verb == "keep", is_named=bool(chosen), hold=note)

    async def _save_decision(self) -> None:
        """Keep an unused decision for its call, since the run is held at another call first."""
        if self._earlier and self._answer:
            held = self._earlier.value
            self._notes.replace(HELD, digest_of(held["new"]), {**held, "answer": self._answer})
            await self._notes.write()

    def _unused_keeps(self) -> dict[str, Note]:
        """Return the saved decisions to keep a stored call, by the name of that call."""
        saved = (each for each in self._notes.of_kind(HELD) if "answer" in each.value)
        return {name: each for each in saved if (name := _kept_by(each, each.value["answer"]))}

    def _is_promised(self, passed: Sequence[StoredCall]) -> bool:
        """Return whether a `keep` for another call is still waiting to take one of these stored calls."""
        return not self._unused_keeps().keys().isdisjoint(each.short_name for each in passed)

    async def _hold(self, call: Call, passed: Sequence[StoredCall], problem: str) -> None:
        knows_cancel = self._cancellation.is_wanted  # One that comes later wakes the run at once.
        try:
            await self._suspension.steps_have_ended()
            if knows_cancel and not self._cancellation.has_begun_cleanup:
                await self._waits.cuts.withdraw_before_cancel()
            divergence, now_unix_ms = self._run.replay.divergence, await self._waits.now_unix_ms()
            # A decision about a parallel call may have taken one of the stored ones.
            if all(each.can_be_kept for each in passed):
                passed = await divergence.candidates.of(call) or passed
            names = [each.short_name for each in passed]
            note = self._earlier
            can_keep = [await self._can_keep(call, each) for each in passed]
            about = {"stored": names, "can_keep": can_keep, "is_cancelled": knows_cancel}
            if self._log.writer.calls.has_previews:  # Such a worker replaces a question that lacks the arguments.
                about["has_previews"] = True
            if note is not None and self._is_unanswered and about.items() <= note.value.items():
                self._earlier = None  # Its question stays.
            else:
                await self._save_decision()
                await self.end_earlier()
                has_others = any(each is not call and each.label == call.label for each in divergence.checked)
                place = {"new": call.name, "outer": [each.inside for each in call.caller.scope.chain[1:]]}
                progress = self._cancellation.progress
                missed = passed or [*filter(None, [progress.unasked_effect()])]
                if step := await self._run.replay.outdated.step_to_keep(call, missed):
                    about["changed_step"] = step._asdict()
                await self._run.replay.replaced_steps.note_results_in_use(call.caller.scope)
                progress.keep_waits()  # After a rollback, a cancel belongs where the run had been.
                note = self._notes.add(HELD, _KEY, {**place, "label": call.label, "has_others": has_others, **about})
                await self._notes.write()
                await self._ask(note, call, passed, problem, now_unix_ms)
            questions = [self._id(note), *await self._open_questions()]
        except TallystickError as error:
            logger.warning("run %s of agent %s is left to be recovered: %s", self._stored.id, self._stored.agent, error)
            self._suspension.abandon()
        else:
            until_unix_ms = now_unix_ms + round(HOLD_S * 1000)
            self._suspension.suspend(
                wake_unix_ms=until_unix_ms, questions=questions, knows_cancel=knows_cancel, keeps_conditions=True
            )

    async def _open_questions(self) -> list[str]:
        """A forced cancel withdraws a question with an id of the code's choice only if the run waits for it."""
        if not self._run.asking.has_ever_had_own_ids:
            return []
        return [each.id async for each in self._people.open(self._stored.agent, None) if each.run == self._run.name]

    async def _ask(self, note: Note, call: Call, passed: Sequence[StoredCall], problem: str, now_unix_ms: int) -> None:
        namespace, agent, branch = self._run.agent
        question_id, step = self._id(note), _changed_step(note)
        keepable = [each for each in passed if await self._can_keep(call, each)]
        needs_id = self._notes.get(HELD, _HAD_DECISION) is not None
        command = resolve_command(namespace, agent, self._stored.id, question_id if needs_id else "")
        reason, choices = self._explained(call, passed, problem, keepable, command)
        if step:  # Whoever is on call tries the first command, so that has to be the best one.
            choices = (
                f"If {step.label} is called for the same item as before, say with a new prompt, the best choice is "
                f"`{command} {shlex.join(['keep', '--call', step.label])}`. That step then gets its earlier result "
                f"back. In a loop, each stored item needs this decision. You also have other choices. {choices}"
            )
        text = f"it is held, because {reason}. {choices}"
        if self._is_promised(passed):
            text += (
                ". An earlier `keep` has promised a stored call to a parallel call. If that was right, choose `repeat` "
                "for this one. If you keep the same stored call here, the other call is made instead"
            )
        if self._stored.outputs and not self._cancellation.is_wanted:
            text += ". If a replaced step has emitted text, the run's output keeps both that and the new text"
        if call.caller.scope.inside:
            text += f". Until you decide, the step or tool around it runs again from its top every {HOLD_S:g} s"
        answers: list[JSON] = ["keep", "repeat"] if keepable else ["repeat"]
        if earlier := next(filter(self._run.replay.divergence.candidates.was_passed_by_repeat, passed), None):
            text += (
                ". An earlier `repeat` has passed over a stored call too. If the code no longer makes that call, use "
                f"`{shlex.join(['repeat', '--call', earlier.short_name])}`, so that it holds the run no more"
            )
        logger.warning("run %s of agent %s waits: %s", self._stored.id, agent, text)  # Results stay out of the log.
        if len(passed) > 1:
            text += (
                f". {len(passed)} stored calls fit, so choose the right one with --call. If parallel tasks have made "
                "them, their order doesn't show which one that is, and a wrong choice swaps their results"
            )
        if self._needs_name(passed):
            answers = ["repeat", *(f"keep {each.short_name}" for each in keepable)]
        answers += [f"keep {step.label}"] if step else []
        answers += [f"repeat {each.short_name}" for each in passed]
        text += await self._comparison(call, passed)
        schema: JSON = {"type": "string", "enum": answers, NEEDS_ID: needs_id}
        await self._people.store(Question(question_id, agent, branch, self._run.name, text, schema, now_unix_ms))

    def _explained(
        self, call: Call, passed: Sequence[StoredCall], problem: str, keepable: Sequence[StoredCall], command: str
    ) -> tuple[str, str]:
        """Return the reason for a hold, and what a person can do about it."""
        can_keep, divergence = bool(keepable), self._run.replay.divergence
        keep = f"keep --call {_suggested(call, keepable)}" if self._needs_name(passed) else "keep"
        in_replay, in_retry = f"in its replay {problem}", f"in its retry {problem}"
        if self._cancellation.is_wanted:
            or_keep = f", or use the stored call with `{command} {keep}`" if can_keep else ""
            reworded = ". Choose that if you have only reworded its open question" if call.label == ASK else ""
            raised = f". The replay has raised {problem}" if problem and not passed else ""
            is_turn = any(each.name == call.name for each in keepable)
            turn = ". That call begins a stored turn, but has another input" if is_turn else ""
            reason = (
                f"its cancel would stop the replay at a new call of {call.label}, and may skip the cleanup of its "
                f"stored effects{turn}"
            )
            return reason, (
                f"Deploy the earlier code again{or_keep}. With `{command} repeat`, the run is cancelled at that call, "
                f"which isn't made{raised or reworded}"
            )
        if call.asked_seq:
            return in_replay, (
                f"Deploy the earlier code again, or ask again under a new id with `{command} repeat`. With `{keep}` in "
                "place of `repeat`, the answer counts for the new result too"
            )
        if not any(each.can_be_kept for each in passed):
            return in_replay, f"{call.remedy}, or let the run continue with `{command} repeat`"
        if all(each.name in divergence.kept for each in passed):
            return in_replay, (
                "An earlier `keep` has given the stored call to a parallel call, so this one is made after "
                f"`{command} repeat`, or at the next replay. If that `keep` was wrong, cancel the run"
            )
        if not can_keep and divergence.lost_tasks:
            return in_retry, f"Make the call with `{command} repeat`"
        if not can_keep and not call.label.startswith(CHILD):
            return in_replay, (
                "The stored call can't be kept, since its turn had another key and another input, or belongs to "
                "another graph or framework. Deploy the earlier code again, or make the new call with "
                f"`{command} repeat`"
            )
        if not can_keep:
            return in_replay, (
                "The stored call is a child that has no result to keep. Deploy the earlier code again, or run the "
                f"child from its beginning with `{command} repeat`"
            )
        if divergence.lost_tasks:
            return in_retry, (
                f"Make the call with `{command} repeat`. With `{keep}` in place of `repeat`, it gets the stored call's "
                "result"
            )
        if all(map(divergence.follows_failure, passed)):
            return in_retry, (
                f"If both calls are for the same work, use `{command} {keep}`. If the new one is for other work, make "
                "it with `repeat` in place of `keep` and its option"
            )
        if any(each.label == LIMIT for each in self._cancellation.progress.open.values()):
            in_replay += ". Another task waits at agent.limit. If the stored call belongs to that task, don't keep it"
        return in_replay, (
            f"Deploy the earlier code again, or use the stored call with `{command} {keep}`. With `repeat` in place of "
            "`keep`, the new call is made too. Choose that if the deploy adds a call. If there was no deploy, the code "
            "makes a value that differs in each replay, such as a random id, so move that into a step"
        )

    def _needs_name(self, passed: Sequence[StoredCall]) -> bool:
        """Return whether a stored call may belong to other work, so that a `keep` for many runs must not take it."""
        divergence = self._run.replay.divergence
        is_doubtful = bool(divergence.lost_tasks) or any(map(divergence.follows_failure, passed))
        return len(passed) > 1 or is_doubtful or self._is_promised(passed)

    async def _can_keep(self, call: Call, stored: StoredCall) -> bool:
        """An unfinished step passes on its effect key. A plain child has none, so it would repeat its effects."""
        if stored.name in self._run.replay.divergence.kept:
            return False  # A parallel call has taken it while the hold was waiting for the run's steps.
        if not stored.label.startswith(CHILD):
            return stored.can_be_kept and not stored.origin.is_of_other_turn(call.identity)
        found = await self._run.replay.log.find(stored.name)
        return found is not None and found.is_completed

    def _id(self, note: Note) -> str:
        return id_of_hold(self._stored.token, note.name)

    async def _comparison(self, call: Call, passed: Sequence[StoredCall]) -> str:
        """Describe the stored calls and the new one. Arguments are stored only by a client with `previews`."""
        given = call.step.given if call.step and call.effect == STEP else {}
        if len(passed) < 2 and not (given and passed):
            return ""
        text = BEFORE_RESULTS + "; ".join([await self._described(each) for each in passed[:_SHOWN]])
        if given and self._log.writer.calls.has_previews:
            return f"{text}. The new call has {preview_of(given, self._run.replay.guard)}"
        return f"{text}. A worker with --previews also shows the new call's arguments" if given else text

    async def _described(self, stored: StoredCall) -> str:
        replay = self._run.replay
        found = await replay.log.find(stored.name)
        outcome = preview_of({"result": found.result}, replay.guard) if found and found.is_completed else "unfinished"
        begun = f", begun {to_time(stored.step.begun_unix_ms):%Y-%m-%d %H:%M:%S} UTC" if stored.step else ""
        preview = (await self._log.agent.steps.get(stored.name)).preview if found else ""
        given = f", called with {preview}" if preview else ""
        return f"{stored.short_name}{begun}{given}, {outcome}"


def _chosen_call(hold: Note, answer: str) -> str:
    """Return the name of the stored call that an answer is about. If it names none, that is the hold's first one."""
    return answer.partition(" ")[2] or next(iter(hold.value["stored"]), "")


def _kept_by(hold: Note, answer: str) -> str:
    """Return the name of the stored call that an answer keeps, or an empty string."""
    return _chosen_call(hold, answer) if answer.partition(" ")[0] == "keep" else ""


def _changed_step(hold: Note) -> ChangedStep | None:
    return ChangedStep(**hold.value["changed_step"]) if "changed_step" in hold.value else None


def _suggested(call: Call, keepable: Sequence[StoredCall]) -> str:
    """Return the only stored call or one with equal arguments, or else a placeholder. Their order proves nothing."""
    equal = [each for each in keepable if call.tool_input and each.origin.tool_input == call.tool_input]
    return shlex.quote((equal or keepable)[0].short_name) if equal or len(keepable) == 1 else "NAME"
