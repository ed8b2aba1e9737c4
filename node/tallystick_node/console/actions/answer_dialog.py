"""The dialogs that answer a question and decide about a hold, and the sending of an answer."""

from __future__ import annotations

from functools import partial
from typing import Any, Final, cast

from nicegui import background_tasks, ui

from tallystick import JSON, Client, Denied, Divergence, Question, Reason, Refused, Undecided
from tallystick._common.shield import shield
from tallystick._model.question_names import YES_AND_NO, is_hold
from tallystick.workflows.hold_question import HoldQuestion
from tallystick_node.console import formats, limits
from tallystick_node.console.actions.answer_form import Kind, draw_form, form_for
from tallystick_node.console.actions.dialog import ActionDialog
from tallystick_node.console.actions.refusal import NotSent
from tallystick_node.console.clients import first_items
from tallystick_node.console.standing import Standing, read_standings
from tallystick_node.console.widgets import JsonValue, muted, text

_CAUSE: Final = "console:answer"

_LATE: Final = "If this timeout has failed the run, a retry asks again and uses your answer, although it is late."
_KEEP: Final = "Keep: use the stored result, and make no new call."
_DECISIONS: Final = {
    "changed_arguments": {"keep": _KEEP, "repeat": "Repeat: make the new call too, which can repeat an effect."},
    "retried_call": {"keep": _KEEP, "repeat": "Repeat: make the new call too, which can repeat an effect."},
    "renamed_step": {"repeat": "Repeat: make the new call, which repeats an effect if the step was only renamed."},
    "new_call": {"repeat": "Repeat: make the new call now."},
    "missing_call": {"repeat": "Repeat: continue without the stored call."},
    "new_error": {"repeat": "Repeat: continue without the stored call, and let the code raise its error."},
}
"""What each decision means, by the code of a divergence. The message of any other hold explains its own decisions."""


async def answer(question: Question, dialog: ActionDialog) -> str:
    """Show the whole question, and a form that fits it."""
    if is_hold(question.id):
        return await _decide(question, dialog)
    dialog.title(f"Answer {question.agent}")
    with ui.element().classes("ts-quote"):
        if isinstance(question.value, str):
            text(question.value, max_chars=len(question.value))  # questions have a limit
        else:
            JsonValue(question.value)
    schema, sender = question.response_schema, Answer(dialog.view.client, question)

    async def check() -> Standing:
        (standing,) = await read_standings(dialog.view, [question])
        # A retry lets a failed run wait again, so its answer can still count.
        if standing.status == "cancelling" or (standing.has_expired and standing.status != "failed"):
            raise NotSent(f"{standing.words} An answer can't count any more.")
        return standing

    async def send(value: JSON) -> None:
        if not sender.may_be_sent:
            await check()
        await sender.send(value)

    standing, has_form = await check(), form_for(schema).kind is not Kind.YES_NO
    choices = {"No": partial(send, False), "Yes": partial(send, True)}  # noqa: FBT003
    if question.problem:
        text(f"The last answer was dropped: {question.problem}").classes("ts-warn")
    if has_form:
        value = draw_form(dialog, schema)
        choices = choices if isinstance(schema, dict) and YES_AND_NO in schema else {}
    promise = "The agent continues with your answer."
    if standing.status == "failed":
        promise = _LATE if standing.has_expired else ""
    muted(" ".join(filter(None, (standing.words, promise, "An answer cannot be taken back."))))
    await dialog.ask({**choices, "Send answer": lambda: send(value())} if has_form else choices)
    return f"Answered {question.agent}."


async def _decide(question: Question, dialog: ActionDialog) -> str:
    """Show how the code differs from a held run's history, and send a decision for that run or all with its hold."""
    dialog.title(f"Decide about the held run of {question.agent}")
    client, found = dialog.view.client, _divergence(question)
    _draw_divergence(found)
    plain = [each for each in ("keep", "repeat") if each in _offered(question)]
    named = [each for each in _offered(question) if each not in plain]
    has_one_call = len({each.partition(" ")[2] for each in named}) == 1
    offered = [*plain, *(each for each in named if not (has_one_call and each.partition(" ")[0] in plain))]
    meanings = _DECISIONS.get(found.code, {})
    labels = [meanings.get(each) or formats.line(each.replace(" ", " for the stored call ", 1)) for each in offered]
    decision = dialog.options("Decision", labels)
    try:
        listed, has_more = await first_items(client.questions(holds=True), limits.AGENT_ITEMS)
    except Denied:
        listed, has_more = [], False
    holds = [each for each in listed if is_hold(each.id) and each.key != question.key]
    others = [each for each in holds if _divergence(each).fingerprint == found.fingerprint]
    everyone = f"For {'these' if has_more else 'all'} {len(others) + 1:,} runs that have the same hold."
    for_all = dialog.options("Runs", ["For this run.", everyone], 0).classes("q-pt-sm") if others else None
    left, skipped = [Answer(client, each) for each in (*others, question)], list[str]()

    async def write_all(choice: str) -> None:
        while left:
            try:
                await left[-1].send(choice)
            except Refused as error:
                skipped.append(f"{left[-1].question.agent} was skipped: {error.message.rstrip('.')}.")
            left.pop()

    async def write() -> int:
        if decision.value is None:
            raise NotSent("Choose a decision.")
        choice = offered[int(decision.value)]
        if for_all is None or not for_all.value:
            await left[-1].send(choice)
            return 1
        if choice not in plain:
            raise NotSent("A decision about one stored call fits only this run.")
        # Leaving the page cancels the dialog, which must not stop the decisions halfway.
        await shield(background_tasks.create(write_all(choice), handle_exceptions=False))
        return len(others) + 1 - len(skipped)

    outcome = f"Sent the decision for {formats.count(await dialog.ask({'Decide': write}), 'run')}."
    if skipped:
        dialog.notice.show(" ".join([outcome, *skipped]))
        await dialog.ask({})
    return outcome


def _draw_divergence(found: Divergence) -> None:
    if found.code in _DECISIONS:
        with ui.element().classes("ts-pair"):
            for side, call, values in (
                ("The run has called", found.stored_call, "stored value"),
                ("The code now calls", found.new_call, "other value"),
            ):
                arguments = ", ".join(f"{name}=<{values}>" for name in found.arguments) or "…"
                with ui.element().classes("ts-quote"):
                    muted(side).classes("ts-small")
                    text(f"{call}({arguments})" if call else "nothing more", mono=True)
        if found.arguments:
            muted(
                "Arguments are stored only as digests, so look for the values in the change of your code, or in the "
                "steps on the run's page if its worker ran with --previews."
            )
    text(found.message.removesuffix(found.remedy).strip())
    if found.remedy:
        text(found.remedy, mono=True).classes("ts-quote")
        muted("If you deploy that line, the run needs no decision.")


def _divergence(hold: Question) -> Divergence:
    return HoldQuestion(hold, "", "").divergence


def _offered(hold: Question) -> list[str]:
    return list(cast("dict[str, Any]", hold.response_schema)["enum"])


class Answer:
    """The answer to a question as it was shown. The nodes accept one answer, however often it is sent."""

    def __init__(self, client: Client, question: Question) -> None:
        self._client, self.question = client, question
        self.may_be_sent = False

    async def send(self, value: JSON) -> None:
        """Answer the question.

        Raises:
            NotSent: it is not open any more, or the agent now asks something else under its id.
            Invalid: the value does not fit.
        """
        shown = self.question
        found = [each async for each in self._client.questions(agent=shown.agent, holds=True) if each.id == shown.id]
        if not found:
            raise self._ended()
        if found[0].tag != shown.tag:
            raise NotSent("The agent has replaced this question. Nothing was sent. Close this, and read the new one.")
        try:
            await self._client.answer(shown, value, cause=_CAUSE)
        except Undecided:
            self.may_be_sent = True
            raise
        except Refused as error:
            if error.reason in (Reason.QUESTION_ANSWERED, Reason.QUESTION_NOT_FOUND):
                raise self._ended() from error
            raise

    def _ended(self) -> NotSent:
        if self.may_be_sent:
            return NotSent("The question is not open any more, probably by your first attempt. Nothing more was sent.")
        return NotSent("The question was answered or withdrawn meanwhile. Your answer was not sent.")
