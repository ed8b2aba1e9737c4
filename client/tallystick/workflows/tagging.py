"""The tags and the priority of new runs. They come with the workflow, since `start` passes its keywords on to that."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from tallystick._model.digests import digest_number
from tallystick._model.tags import check_priority, tag_texts
from tallystick.errors import Invalid, Reason, Unavailable
from tallystick.v1 import workflow_pb2

type Request = workflow_pb2.StartRunRequest | workflow_pb2.SetScheduleRequest


class Tagging(Struct, frozen=True):
    """Checked tags, and a priority or None for that of the parent."""

    tags: tuple[str, ...] = ()
    priority: int | None = None

    def __bool__(self) -> bool:
        return bool(self.tags) or self.priority is not None

    def changed(self, tags: Mapping[str, str] | None, priority: int | None) -> Tagging:
        """Return a copy with further tags, and with another priority unless that is None. Raises `Invalid`."""
        if priority is not None:
            check_priority(priority)
        texts = tag_texts(tags, inherited=self.tags)
        return Tagging(texts, self.priority if priority is None else int(priority))

    def add_to(self, request: Request, *, is_own: bool = True) -> None:
        """Let a request have these. Only a caller's own count among the options that a known id must repeat."""
        if self:
            tagged = workflow_pb2.TaggedWorkflow(workflow=request.workflow, tags=self.tags, priority=self.priority)
            request.tagged.CopyFrom(tagged)
            if is_own and isinstance(request, workflow_pb2.StartRunRequest) and request.options:
                request.options = digest_number([str(request.options), [*self.tags], self.priority])


class TaggedName(str):
    """The name of a workflow, with the options for its runs."""

    __slots__ = ("tagging",)
    tagging: Tagging


def workflow_named(name: str, /, *, tags: Mapping[str, str] | None = None, priority: int | None = None) -> str:
    """Return a workflow's name with tags and a priority, for a program that doesn't import the workflow.

    Pass it to `Agent.start` or `Agent.schedule`. The options are those of `Workflow.with_options`.

    Example:
        await agent.start(tallystick.workflow_named("report", tags={"customer": "acme"}, priority=10), "March")

    Raises:
        Invalid: A tag or the priority is not valid.
    """
    if not isinstance(name, str):
        raise Invalid("workflow_named takes a name; a workflow itself has with_options", metadata={"field": "workflow"})
    named = TaggedName(name)
    named.tagging = (tagging_of(name) or Tagging()).changed(tags, priority)
    return named


def tagging_of(workflow: object) -> Tagging | None:
    """Return the options that a workflow or a name was given, if any."""
    return getattr(workflow, "tagging", None)


async def send_tagged[RequestT: Request, T](send: Callable[[RequestT], Awaitable[T]], request: RequestT) -> T:
    """Send a request without `workflow`, so that a node of 0.4.0 refuses it instead of dropping its options."""
    sent = copy.copy(request)
    sent.workflow = ""
    try:
        return await send(sent)
    except Invalid as error:
        is_about_name = (error.reason, error.metadata.get("field")) == (Reason.INVALID_NAME, "workflow")
        if is_about_name and request.workflow.isprintable():
            raise Unavailable("tags and priorities work once all nodes are upgraded", reason=Reason.BEHIND) from None
        raise
