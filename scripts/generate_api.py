"""Makes the reference of the Python client from its docstrings: docs/reference/api.md and the pages in api/.

Every name in the `__all__` of the `PACKAGES` gets an entry, on the page to which `TOPICS` assigns its module. The
modules are imported only to find definitions and the values of defaults. All text comes from the source files, so that
each version of Python writes the same pages.
"""

from __future__ import annotations

import ast
import enum
import importlib
import inspect
import itertools
import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Final

from scripts import docstrings
from scripts.docstrings import Link, code_block, inline, sentence, wrap
from scripts.markdown_text import NOTE, Anchors, table


@dataclass(frozen=True, slots=True)
class Topic:
    """A page of the reference.

    Attributes:
        intro: Markdown for the top of the page.
        modules: the modules and packages below `tallystick` whose names are on this page, in their order there.
        main: the names that the first page lists for this one.
    """

    page: str
    title: str
    intro: str
    modules: str
    main: str


TOPICS: Final = (
    Topic(
        "client",
        "The client",
        "`connect` returns a `Client`, through which you reach the agents, workers and contexts of one namespace.",
        "_connect _client _connection.tls _model.consistency",
        "connect Client TLS Consistency",
    ),
    Topic(
        "agent",
        "The agent",
        "These are all methods of `Agent`. [Which call do I want?](../../which-call.md) helps you choose among them.",
        "agents.agent",
        "Agent",
    ),
    Topic(
        "state",
        "States and logs",
        "These are the values that reads and writes take and return. [The guide](../../guides/agents.md) shows them "
        "in use.",
        "_model.log _model.json _model.names agents.append_stream _model.listings _model.overview agents.timeline",
        "Snapshot Appended Checkpoint Mutation Revision AppendStream",
    ),
    Topic(
        "runs",
        "Runs and steps",
        "[The guide to runs](../../guides/runs.md) explains how `Agent.run` and steps work together. Most classes here "
        "belong to [steps that you name yourself](../../guides/lower-level.md#named-steps), and to turns.",
        "runs.step_decorator runs.retry _model.limit runs.questions runs.pause runs.step_values runs",
        "step is_transient GiveUp Question Step Steps Turn",
    ),
    Topic(
        "workflows",
        "Workflows",
        "[The guide to workflows](../../guides/workflows.md) shows these calls in use. The calls that start runs, "
        "send messages and wait are [methods of the agent](agent.md#workflows), and those that start workers and list "
        "runs are [methods of the client](client.md#workflows).",
        "workflows.decorator workflows.emit workflows.handle workflows.worker workflows _model.divergence _current_run",
        "workflow workflow_named emit usage current_run RunHandle RunClaim Worker RunInfo",
    ),
    Topic(
        "leases",
        "Leases",
        "A lease lets one process at a time write to an agent, as [the guide](../../guides/lower-level.md) explains.",
        "leases",
        "Lease",
    ),
    Topic(
        "events",
        "Events and causality",
        "`Client.watch` yields these events, and each has a `revision` after which a watch can continue. The other "
        "values describe what an agent had read, for `Client.compare` and `Client.changed`.",
        "_model.events _model.causality",
        "MutationEvent CheckpointEvent Observed Changes",
    ),
    Topic(
        "history",
        "History and teams",
        "`Agent.history` compares, undoes and merges changes. `Client.transaction` and `Client.team` work on several "
        "agents at once. See [the guide to branches and teams](../../guides/branches-and-teams.md).",
        "history.history history teams.transaction teams",
        "History MergeResult TeamTransaction Team",
    ),
    Topic(
        "contexts",
        "Shared contexts",
        "`Client.context` opens a document that several agents edit at once, as "
        "[the guide](../../guides/contexts.md) shows.",
        "contexts.context contexts.views.map contexts.views.list contexts.views contexts _model.cursor",
        "Context MapView ListView TextView BoardView Presence",
    ),
    Topic(
        "outbox",
        "Offline work",
        "`Agent.outbox` lets an agent continue without its cluster, as [the guide](../../guides/offline.md) shows.",
        "outbox.outbox outbox",
        "Outbox ReconcileReport",
    ),
    Topic(
        "data",
        "Payloads, schemas and secrets",
        "You reach these classes through `Client.payloads`, `Client.schemas` and `Client.secrets`. There are guides "
        "to [payloads](../../guides/payloads.md), [schemas](../../guides/schemas.md) and "
        "[secrets](../../guides/secrets.md).",
        "payloads schemas.registry schemas _model.schemas secrets.client_secrets _model.secret secrets",
        "Payloads Schemas Secrets",
    ),
    Topic(
        "cluster",
        "Administration",
        "These classes manage [retention](../../guides/retention.md), [erasure](../../operations/erase.md), "
        "[access rules](../../operations/access.md) and [the members of a cluster](../../operations/deploy.md).",
        "retention erasure access _cluster _model.status",
        "Retention Erasure Access Members NodeStatus",
    ),
)

PACKAGES: Final = ("", ".contexts", ".history", ".outbox", ".schemas", ".secrets", ".steps")
"""The public modules, below `tallystick`. A name is shown with the first module that has it."""
RETURNED: Final = (
    "tallystick._model.causality.ComparedMutation",
    "tallystick.teams.transaction.TransactionPart",
    "tallystick.teams.values.PartAppended",
    "tallystick.teams.values.TeamMember",
)
"""Classes that no public module exports, although public calls return them."""
CONSTRUCTED: Final = frozenset(
    [
        "AWSSecrets",
        "Chain",
        "Env",
        "ExportReader",
        "FolderKeys",
        "GiveUp",
        "Happened",
        "RetentionPolicy",
        "SupportedSchema",
        "TLS",
        "Vault",
        "VaultKeys",
    ]
)
"""The classes that programs create themselves, so their entries show the constructor."""
INTERNAL: Final = re.compile(
    r"""Claim\.end | Cursor\.(of|message) | KnownSchemas\.\w+ | Lease\.lose | Presence\.close | Question\.is_same
    | RegisterView\.slots | StepError\.of | Steps\.(loaded|whole|failed|forget) | TLS\.credentials
    | TransactionPart\.(deletion|expect|make_ready|message) | Workflow\.(classes|\w+_arguments)
    | \w+Keys\.(cached_key|key_for_reading|key_for_writing) | \w+View\.check""",
    re.VERBOSE,
)
"""Methods without an underscore that are meant only for other modules of the client."""
CORE: Final = [
    "connect",
    "Client.agent",
    "Agent.get_state",
    "Agent.append",
    "step",
    "Agent.run",
    "Agent.ask",
    "Client.answer",
    "workflow",
    "Agent.start",
    "Client.worker",
    "Client.context",
]
"""The calls that the first page begins with."""
COMMON: Final = [
    "Agent.read",
    "Agent.update",
    "Agent.edit",
    "Agent.sleep",
    "Agent.send",
    "Agent.receive",
    "emit",
    "Agent.lease",
    "Client.watch",
]
"""The calls that follow them."""

_ENTRY_PAGE: Final = "reference/api.md"
_ERRORS: Final = "tallystick.errors"
_NOTE: Final = NOTE.format(source="the docstrings of the client by scripts/generate_api.py")
_CORE_INTRO: Final = (
    "Most programs need only these twelve calls. If you aren't sure which one fits, see "
    "[Which call do I want?](../which-call.md)"
)
_ELSEWHERE: Final = (
    "[Errors](errors.md), [limits](limits.md), [the stores for frameworks](../integrations/README.md) and "
    "[the test kit](../guides/testing.md) have pages of their own."
)

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Entry:
    """A definition in the source, under the name by which programs know it.

    Attributes:
        name: such as `tallystick.connect` or `Agent.read`.
        module: the module that has the definition.
    """

    name: str
    module: str
    node: ast.stmt

    @property
    def short_name(self) -> str:
        """The name without its module or class."""
        return self.name.rpartition(".")[2]

    @property
    def parts(self) -> list[docstrings.Part]:
        """The parts of its docstring."""
        if isinstance(self.node, Function | ast.ClassDef):
            return docstrings.parse(ast.get_docstring(self.node) or "")
        return docstrings.parse(_text_after(self.node, _tree(self.module).body))


def render() -> dict[str, str]:
    """Return the pages by their paths below docs/."""
    topics = _entries_by_topic()
    addresses = _addresses(topics)
    pages = {_ENTRY_PAGE: _entry_page(topics, addresses)}
    for topic, entries in topics.items():
        pages[_path(topic)] = _topic_page(topic, entries, addresses)
    return pages


# Finding the definitions


@cache
def _source(module: str) -> str:
    return inspect.getsource(importlib.import_module(module))


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(_source(module))


def _defined(node: ast.stmt) -> str:
    if isinstance(node, Function | ast.ClassDef):
        return node.name
    target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0] if isinstance(node, ast.Assign) else 0
    return target.id if isinstance(target, ast.Name) else ""


@cache
def _find(module: str, name: str) -> tuple[str, ast.stmt] | None:
    """Follow the imports of a name to its definition. Return None for a module, or a name from another package."""
    body = _tree(module).body
    for node in reversed(body):  # The last definition comes after its overloads.
        if _defined(node) == name:
            return module, node
    for node in itertools.chain.from_iterable(each.body if isinstance(each, ast.If) else [each] for each in body):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("tallystick."):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return _find(str(node.module), alias.name)
    return None


@cache
def _public_entries() -> list[Entry]:
    packages = [f"tallystick{below}" for below in PACKAGES]
    names = [f"{package}.{name}" for package in packages for name in importlib.import_module(package).__all__]
    found: dict[ast.stmt, Entry] = {}
    for name in (*names, *RETURNED):
        package, _, short = name.rpartition(".")
        if not short.startswith("_") and (definition := _find(package, short)):
            found.setdefault(definition[1], Entry(short if name in RETURNED else name, *definition))
    return list(found.values())


def _entries_by_topic() -> dict[Topic, list[Entry]]:
    places = [(f"tallystick.{module}.", topic) for topic in TOPICS for module in topic.modules.split()]

    def place(entry: Entry) -> int:
        for index, (prefix, _) in enumerate(places):
            if f"{entry.module}.".startswith(prefix):
                return index
        raise SystemExit(f"{entry.name} is on no page: add {entry.module} to TOPICS in scripts/generate_api.py")

    topics: dict[Topic, list[Entry]] = {topic: [] for topic in TOPICS}
    entries = [entry for entry in _public_entries() if entry.module != _ERRORS]
    for entry in sorted(entries, key=lambda entry: (place(entry), entry.module, _rank(entry), entry.node.lineno)):
        topics[places[place(entry)][1]].append(entry)
    return topics


def _rank(entry: Entry) -> int:
    """Within a module, functions and classes with methods come first, then values, and then types and constants."""
    if isinstance(entry.node, ast.ClassDef):
        return 1 if _methods(entry) else 2
    return 0 if isinstance(entry.node, Function) else 3


@cache
def _members(entry: Entry) -> list[Entry]:
    """Return the public fields, properties and methods of a class, with those of its bases in this package."""
    if not isinstance(entry.node, ast.ClassDef):
        return []
    found = {}
    for base in entry.node.bases:
        name = ast.unparse(base.value if isinstance(base, ast.Subscript) else base)
        if definition := _find(entry.module, name):
            found.update({each.name: each for each in _members(Entry(entry.name, *definition))})
    for node in entry.node.body:
        name = f"{entry.short_name}.{_defined(node)}"
        if _defined(node)[:1] not in ("", "_") and not INTERNAL.fullmatch(name) and "setter" not in _decorators(node):
            found[name] = Entry(name, entry.module, node)
    return list(found.values())


def _decorators(node: ast.stmt) -> set[str]:
    return {ast.unparse(each).rpartition(".")[2] for each in getattr(node, "decorator_list", ())}


def _is_method(member: Entry) -> bool:
    return isinstance(member.node, Function) and not _decorators(member.node) & {"property", "cached_property"}


def _methods(entry: Entry) -> list[Entry]:
    return [member for member in _members(entry) if _is_method(member)]


def _text_after(node: ast.stmt, body: list[ast.stmt]) -> str:
    """Return the docstring that follows an assignment."""
    following = next((second for first, second in itertools.pairwise(body) if first is node), None)
    is_text = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
    return inspect.cleandoc(ast.literal_eval(following.value)) if is_text else ""


# Links


def _path(topic: Topic) -> str:
    return f"reference/api/{topic.page}.md"


def _heading(entry: Entry) -> str:
    """Classes have their plain names, and functions their full ones: `Step` and `step` need different anchors."""
    return f"`{entry.short_name if entry.short_name[0].isupper() else entry.name}`"


def _addresses(topics: dict[Topic, list[Entry]]) -> dict[str, str]:
    """Return where each name is described, for all ways in which docstrings write it."""
    found = {"tallystick.ops": f"{_ENTRY_PAGE}#operations", "ops": f"{_ENTRY_PAGE}#operations"}
    for entry in _public_entries():
        if entry.module == _ERRORS:
            found[entry.name] = found[entry.short_name] = "reference/errors.md#classes"
    for topic, entries in topics.items():
        anchors = Anchors()
        anchors.add(topic.title)
        for entry in entries:
            address = f"{_path(topic)}#{anchors.add(_heading(entry))}"
            found[entry.name] = address
            if entry.short_name[0].isupper() or entry.name.count(".") == 1:
                found.setdefault(entry.short_name, address)
                found[f"{_path(topic)} {entry.short_name}"] = address  # Two classes are called ChangeKind.
            for member in _members(entry):
                found[member.name] = f"{_path(topic)}#{anchors.add(member.name)}" if _is_method(member) else address
    return found


def _link(addresses: dict[str, str], path: str, entry: Entry | None, name: str) -> str:
    """Return the address of a name, as the page at `path` has to write it within the description of `entry`."""
    owner = entry.name.partition(".")[0] if entry else ""
    if entry and name in _own_words(entry):
        return ""
    forms = [*([f"{owner}.{name}"] if owner[:1].isupper() else []), f"{path} {name}", name]
    address = next((addresses[form] for form in forms if form in addresses), "")
    if not address or (entry and address == addresses[entry.name]):
        return ""
    page, _, place = address.partition("#")
    return f"{'' if page == path else posixpath.relpath(page, posixpath.dirname(path))}#{place}"


def _own_words(entry: Entry) -> set[str]:
    """Return the names that mean a parameter or an attribute within the description of an entry."""
    if isinstance(entry.node, Function):
        return {each.arg for each in ast.walk(entry.node.args) if isinstance(each, ast.arg)}
    return {member.short_name for member in _members(entry) if not _is_method(member)}


# Signatures


def _code(node: ast.expr) -> str:
    return ast.unparse(node).replace("'", '"')


def _default(node: ast.expr, module: str) -> str:
    """Return a default as its value, if the source names a constant that is a number or a string."""
    value = vars(importlib.import_module(module)).get(node.id) if isinstance(node, ast.Name) else None
    is_plain = isinstance(value, int | float | str) and not isinstance(value, enum.Enum)
    return _code(ast.Constant(value) if is_plain else node)


def _parameters(node: Function, module: str) -> list[str]:
    def show(arg: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        annotation = f": {_code(arg.annotation)}" if arg.annotation else ""
        return f"{stars}{arg.arg}{annotation}{f' = {_default(default, module)}' if default else ''}"

    args = node.args
    positional = [*args.posonlyargs, *args.args]
    defaults = [*[None] * (len(positional) - len(args.defaults)), *args.defaults]
    shown = list(map(show, positional, defaults, strict=False))
    if args.posonlyargs:
        shown.insert(len(args.posonlyargs), "/")
    if args.vararg or args.kwonlyargs:
        shown.append(show(args.vararg, stars="*") if args.vararg else "*")
    shown += map(show, args.kwonlyargs, args.kw_defaults, strict=False)
    shown += [show(args.kwarg, stars="**")] if args.kwarg else []
    return [each for each in shown if each not in ("self", "cls")]


def _signature(head: str, parameters: list[str], tail: str = "") -> str:
    line = f"{head}({', '.join(parameters)}){tail}"
    return code_block(
        line if len(line) <= 80 else "\n".join([f"{head}(", *(f"    {p}," for p in parameters), f"){tail}"])
    )


def _function_signature(node: Function, module: str) -> str:
    returns = _code(node.returns) if node.returns else "None"
    is_async = isinstance(node, ast.AsyncFunctionDef) and not returns.startswith(("AsyncGenerator", "AsyncIterator"))
    marks = "".join(f"@{name}\n" for name in sorted(_decorators(node) & {"classmethod", "staticmethod"}))
    return _signature(
        f"{marks}{'async ' if is_async else ''}def {node.name}", _parameters(node, module), f" -> {returns}"
    )


def _constructor(entry: Entry, node: ast.ClassDef) -> Iterator[str]:
    for each in node.body:
        if isinstance(each, Function) and each.name == "__init__":
            yield _signature(f"class {node.name}", _parameters(each, entry.module))
            return
    fields = [member.node for member in _members(entry) if isinstance(member.node, ast.AnnAssign)]
    yield _signature(f"class {node.name}", [re.sub(r"field\(default=(\w+).*", r"\1", _code(each)) for each in fields])


# Pages


def _prose(text: str, link: Link) -> str:
    """Return a paragraph that is Markdown already, with links on its names."""
    return wrap(re.sub(r"`[^`]+`", lambda code: inline(code[0], link), text))


def _summary(entry: Entry) -> str:
    return inline(entry.parts[0].text, lambda _: "")


def _entry_page(topics: dict[Topic, list[Entry]], addresses: dict[str, str]) -> str:
    link = partial(_link, addresses, _ENTRY_PAGE, None)
    entries = [entry for each in topics.values() for entry in each]
    by_name = {each.name.removeprefix("tallystick."): each for entry in entries for each in (entry, *_methods(entry))}
    blocks = [_NOTE + "\n# Python client", "## Core calls"]
    for intro, names in ((_CORE_INTRO, CORE), ("You may soon want these calls too:", COMMON)):
        rows = [(inline(f"`{by_name[name].name}`", link), _summary(by_name[name])) for name in names]
        blocks += [wrap(intro), _table(("call", "what it does"), rows)]
    blocks += ["## How the client works", *_module_text("tallystick", link)]
    blocks += ["## All pages", _table(("page", "main names"), [_contents(*each, link) for each in topics.items()])]
    blocks.append(wrap(_ELSEWHERE))
    blocks += [
        "## Operations",
        *_module_text("tallystick.ops", link),
        _table(("operation", "effect"), _operations(link)),
    ]
    blocks += ["### Bytes", *_module_text("tallystick._model.binary", link)]
    blocks += ["### Names of any text", *_module_text("tallystick._model.names", link)]
    return "\n\n".join(blocks) + "\n"


def _contents(topic: Topic, entries: list[Entry], link: Link) -> tuple[str, ...]:
    names = topic.main.split()
    if missing := set(names) - {entry.short_name for entry in entries}:
        raise SystemExit(f"{_path(topic)} has no entry {min(missing)}")
    return f"[{topic.title}](api/{topic.page}.md)", ", ".join(inline(f"`{name}`", link) for name in names)


def _table(columns: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    return "\n".join(table(columns, rows))


def _module_text(module: str, link: Link) -> list[str]:
    return [docstrings.markdown(part, link) for part in docstrings.parse(ast.get_docstring(_tree(module)) or "")]


def _operations(link: Link) -> list[tuple[str, ...]]:
    rows = []
    for node in _tree("tallystick.ops").body:
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
            parameters = (re.sub(r": [^=]*(?:(=) )?", r"\1", each) for each in _parameters(node, "tallystick.ops"))
            rows.append((f"`ops.{node.name}({', '.join(parameters)})`", inline(ast.get_docstring(node) or "", link)))
    return rows


def _topic_page(topic: Topic, entries: list[Entry], addresses: dict[str, str]) -> str:
    links = partial(_link, addresses, _path(topic))
    blocks = [f"{_NOTE}\n# {topic.title}", _prose(topic.intro, partial(links, None))]
    for entry in entries:
        blocks += [f"## {_heading(entry)}", *_description(entry, partial(links, entry))]
        groups = _groups(entry)
        for method in _methods(entry):
            while groups and groups[0][0] < method.node.lineno:
                blocks.append(f"## {groups.pop(0)[1]}")
            blocks += [f"### `{method.name}`", *_description(method, partial(links, method))]
    return "\n\n".join(blocks) + "\n"


def _groups(entry: Entry) -> list[tuple[int, str]]:
    """Return the comments that divide the methods of `Client` and `Agent` into groups, with their line numbers."""
    if entry.short_name not in ("Client", "Agent"):
        return []
    source = _source(entry.module)
    comments = re.finditer(r"\n\n    # ([A-Z][\w ,]*)\n\n", source)
    return [(source.count("\n", 0, comment.end()), comment[1]) for comment in comments]


def _description(entry: Entry, link: Link) -> Iterator[str]:
    node, parts = entry.node, entry.parts
    if isinstance(node, Function):
        yield _function_signature(node, entry.module)
    elif not isinstance(node, ast.ClassDef):
        yield code_block("\n".join(_source(entry.module).split("\n")[node.lineno - 1 : node.end_lineno]))
    elif node.name in CONSTRUCTED:
        yield from _constructor(entry, node)
    if isinstance(node, Function | ast.ClassDef) and not parts:
        raise SystemExit(f"{entry.name} has no docstring")
    yield from (docstrings.markdown(part, link) for part in parts if part.heading != "Attributes")
    package = entry.name.rpartition(".")[0]
    if isinstance(node, ast.ClassDef) and "." in package:
        yield f"You can import this class from `{package}`."
    if isinstance(node, ast.ClassDef) and (attributes := "\n".join(_attributes(entry, node, link))):
        yield f"**{'Values' if _is_enum(node) else 'Attributes'}:**\n\n{attributes}"


def _is_enum(node: ast.ClassDef) -> bool:
    return any(ast.unparse(base).endswith("Enum") for base in node.bases)


def _attributes(entry: Entry, node: ast.ClassDef, link: Link) -> Iterator[str]:
    """Yield list items for the fields, properties and values of a class, and for what only its docstring names."""
    items = [item for part in entry.parts if part.heading == "Attributes" for item in part.items()]
    described = {name: (tuple(names), text) for names, text in items for name in names}
    fields = {member.short_name: member.node for member in _members(entry) if not _is_method(member)}
    groups = [described.get(name) or ((name,), _own_text(fields[name], node)) for name in (*fields, *described)]
    for names, text in dict.fromkeys(groups):
        labels = ", ".join(f"`{name}`{_kind(fields.get(name), node, link)}" for name in names)
        yield wrap(f"- {labels}{f': {sentence(inline(text, link))}' if text else ''}", "  ")


def _own_text(field: ast.stmt, owner: ast.ClassDef) -> str:
    text = ast.get_docstring(field) if isinstance(field, Function) else _text_after(field, owner.body)
    return text or ""


def _kind(field: ast.stmt | None, owner: ast.ClassDef, link: Link) -> str:
    """Return the type of an attribute in parentheses, or the value of a member of an enum."""
    kind = field.returns if isinstance(field, Function) else getattr(field, "annotation", None)
    if _is_enum(owner) and isinstance(field, ast.Assign) and isinstance(field.value, ast.Constant):
        kind = field.value
    return f" ({inline(f'`{_code(kind)}`', link)})" if kind else ""
