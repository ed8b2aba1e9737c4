"""Give an approved call the defaults that its tool had when the question was asked.

An `edit` decision is the only public way to change such a call. Where that isn't possible, there is only a warning.
A refusal would also fail unchanged programs, since a default that is computed at import can differ on each worker.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.pregel import Pregel
from pydantic import BaseModel

from tallystick._warnings import WarningCode
from tallystick.errors import Invalid
from tallystick.integrations._adapter.approved_defaults import ApprovedCall, Schema, schema_text
from tallystick.integrations._adapter.made_defaults import check_defaults
from tallystick.integrations.langgraph.saver.interrupts import calls_in, is_asked_per_call
from tallystick.runs.questions import Question, check_answer
from tallystick.runs.scope import Scope

type ToolSchemas = dict[str, str]
"""The schemas of tools by their paths, which consist of the names of their subgraphs and their own name."""


class GraphDefaults(BaseCallbackHandler):
    """The defaults of a turn's tools. `ns` is always LangGraph's name for a task in the graph that has the tool.

    Attributes:
        asked: the schema that each tool had at its latest question. An edited call may omit any of its fields.
    """

    run_inline = ignore_chain = ignore_llm = ignore_chat_model = True

    def __init__(self, scope: Scope, root: Pregel[Any]) -> None:
        self.asked: ToolSchemas = {}
        self._scope, self._run = scope, scope.run
        self._tools = {
            f"{path}|{name}": tool
            for path, graph in [("", root), *root.get_subgraphs(recurse=True)]
            for node in getattr(getattr(graph, "builder", None), "nodes", {}).values()
            for name, tool in getattr(node.runnable, "tools_by_name", {}).items()
        }

    def present(self, ns: str, request: object) -> ToolSchemas:
        """Return the schemas of the tools that the value of an interrupt asks about."""
        paths = [_path(ns, call["name"]) for call in calls_in(request)]
        return {path: schema_text(self._schema(path)) for path in paths}

    def check_open(self, asked: ToolSchemas, request: object) -> None:
        """Raise `Invalid` if the calls of an unanswered interrupt no longer fit their tools."""
        for path, text in asked.items():
            for call in calls_in(request):
                if call["name"] == path.rpartition("|")[2] and isinstance(given := call.get("args"), dict):
                    ApprovedCall(call["name"], given, json.loads(text), self._schema(path)).check_before_deploy()

    def add_to(self, answer: Any, ns: str, request: object, question: Question) -> object:
        """Return an answer that also passes the changed defaults, as far as its question allows such edits.

        Raises:
            Invalid: a tool no longer takes one of the approved arguments.
        """
        is_single = is_asked_per_call(request)
        for at, asked in enumerate(calls_in(request)):
            # The interrupt of a custom node may take other answers than the middleware does.
            with suppress(LookupError, TypeError):
                decisions = [answer] if is_single else list(answer["decisions"])
                if (kind := decisions[at]["type"]) not in ("approve", "edit"):
                    continue
                given = (decisions[at]["edited_action"] if kind == "edit" else asked)["args"]
                (call := self._call(ns, asked["name"], given)).check_arguments()
                if question.response_schema and (restored := call.restored()):
                    decisions[at] = {"type": "edit", "edited_action": {"name": call.tool, "args": restored}}
                    edited = decisions[at] if is_single else {**answer, "decisions": decisions}
                    with suppress(Invalid):
                        answer = check_answer(question, edited)
                        self._warn(call, is_restored=True)
        return answer

    def on_tool_start(self, serialized: dict[str, Any], *_: Any, **event: Any) -> None:
        ns, tool = (event.get("metadata") or {}).get("langgraph_checkpoint_ns", ""), serialized.get("name", "")
        if known := self._tools.get(path := _path(ns, tool)):
            check_defaults(self._scope, tool, event.get("inputs"), self._schema(path), lambda: known.tool_call_schema)
        if path in self.asked:
            self._warn(self._call(ns, tool, event.get("inputs") or {}), is_restored=False)

    def _warn(self, call: ApprovedCall, *, is_restored: bool) -> None:
        for warning in call.warnings(is_restored=is_restored):
            self._run.warn(warning, code=WarningCode.APPROVAL_DIFFERS)

    def _call(self, ns: str, tool: str, arguments: object) -> ApprovedCall:
        return ApprovedCall(tool, arguments, json.loads(self.asked[path := _path(ns, tool)]), self._schema(path))

    def _schema(self, path: str) -> Schema:
        with suppress(Exception):  # The tool may be unknown here, or have no JSON schema.
            schema = self._tools[path].tool_call_schema
            if not isinstance(schema, dict):  # LangChain also takes the classes of Pydantic 1.
                schema = schema.model_json_schema() if issubclass(schema, BaseModel) else schema.schema()
            return dict(schema)
        return {}


def _path(ns: str, tool: str) -> str:
    subgraphs = "|".join(each.partition(":")[0] for each in ns.split("|")[:-1])
    return f"{subgraphs}|{tool}"
