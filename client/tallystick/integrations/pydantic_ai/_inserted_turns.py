"""Save a turn that a deploy or a retry has put in front of a saved one, or in its place.

A run counts the saves of a conversation, so such a turn meets the stored save of another. The receipt of that save
shows this, and the turn is appended instead. As after a cut, the count then starts again. The later turns therefore
load a history that may already have them, and aren't saved again if it does.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple, cast
from weakref import WeakKeyDictionary

from pydantic_ai import Conversation
from pydantic_ai.conversation_store import ConversationConflict, ConversationEntry, ConversationStore
from pydantic_ai.messages import ModelMessage

from tallystick._model.digests import digest_of
from tallystick.integrations._loops.loop import Loop
from tallystick.integrations.pydantic_ai._cut_turns import last_cut, replies_in, save_rest, set_last_cut
from tallystick.integrations.pydantic_ai._late_turns import depends_on_history
from tallystick.runs.scope import Scope, outside_runs

_BOTH_TURNS: Final = (
    "a conversation has got a turn in place of a saved one that the replay hasn't reached, and keeps both. If a deploy "
    "has only renamed the agent or changed its key, remove one of the two turns"
)


class OtherTurnError(ConversationConflict):
    """The stored save at this count belongs to another turn."""


class _Turn(NamedTuple):
    input_digest: str
    is_from_repeat: bool
    has_acted: bool


_turns: Final[WeakKeyDictionary[Scope, dict[str, _Turn]]] = WeakKeyDictionary()
"""The finished turns of a scope, by the keys of their replies."""


def note_turn(loop: Loop, messages: list[ModelMessage]) -> None:
    """Remember which loop has made these messages, since a save gets only those."""
    turn = _Turn(loop.input_digest, bool(loop.given and loop.given.count < 0), loop.has_own_tool_calls())
    _turns.setdefault(cast("Scope", loop.scope), {}).update(dict.fromkeys(replies_in(messages), turn))


def inputs_in(caller: Scope, messages: list[ModelMessage]) -> dict[str, str]:
    """Return the digests of the prompts and contexts that have led to these replies, by the keys of the replies."""
    turns = _turns.get(caller, {})
    return {key: turns[key].input_digest for key in replies_in(messages) if key in turns}


def is_other_turn(caller: Scope, own: Mapping[str, str], saved: Mapping[str, str]) -> bool:
    """Compare two results of `inputs_in`. A turn that only answers the saved input again counts as a renamed one."""
    turns = [_turns[caller][key] for key in own.keys() - saved.keys()]
    if any(each.is_from_repeat for each in turns):
        return True
    is_other = any(each.has_acted or each.input_digest not in saved.values() for each in turns)
    if is_other and (passed := saved.keys() - own.keys()):
        caller.run.replay.notes.warn(_BOTH_TURNS, _warning_key(min(passed)))
    return is_other


def note_reached(caller: Scope, turn: Conversation) -> None:
    """Withdraw the warning about a saved turn whose place another one has taken, since the code still has both."""
    for key in replies_in(turn.messages[turn.new_message_index :]):
        caller.run.replay.notes.withdraw_warning(_warning_key(key))


async def save_inserted(
    caller: Scope, store: ConversationStore, turn: Conversation, scope: str | None
) -> list[ConversationEntry]:
    """Append a turn that has met the save of another. It conflicts in the same cases as a late turn."""
    with outside_runs():  # Once the turn is appended, a replay doesn't come here.
        newest = await store.load(turn.conversation_id, scope=scope)
    if newest is None or newest.deferred_tool_requests or depends_on_history(turn):
        raise ConversationConflict(turn.conversation_id)
    return await save_rest(caller, store, turn, turn.messages[turn.new_message_index :], scope)


async def skip_if_saved(caller: Scope, store: ConversationStore, turn: Conversation, scope: str | None) -> bool:
    """Return whether the conversation has got this turn before the count of its saves started again."""
    name, own = turn.conversation_id, inputs_in(caller, turn.messages[turn.new_message_index :])
    if not (own and last_cut(caller, name) and (newest := await store.load(name, scope=scope))):
        return False
    if is_saved := own.keys() <= replies_in(newest.messages).keys():
        set_last_cut(caller, name, [*own][-1])  # A turn that is inserted here later then can't shift the next loads.
    return is_saved


def _warning_key(reply: str) -> str:
    return digest_of(["passed turn", reply])
