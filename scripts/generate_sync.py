"""Writes the blocking client from the source of the asyncio one.

`render(path)` returns the text of one of the `FILES` in client/tallystick/. `sync.py` has `connect`, and loads the
other two when they are needed. Each public class of `CLASSES` gets a twin there whose methods have the same names,
parameters and docstrings:

    async def f(...) -> T               def f(...) -> T                waits on the client's own thread
    def f(...) -> AsyncGenerator[T]     def f(...) -> SyncIterator[T]  closing it cancels the call
    def f(...) -> Agent                 def f(...) -> SyncAgent        and so for every class that has a twin
    def f(...) of a class of `ON_LOOP`  def f(...)                     called on the client's own thread; so is d[key]
    async with, __aenter__, __aexit__   with, __enter__, __exit__
    async def f(g) of `CALLED_HERE`     def f(g)                       calls g on the thread that called f

Rules of this file: only the source is read, nothing is imported, so that a stale or missing sync.py does no harm; the
same source gives the same text.
"""

from __future__ import annotations

import ast
import builtins
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
PACKAGE: Final = ROOT / "client" / "tallystick"

CLASSES: Final = (
    ("tallystick._client", "Client"),
    ("tallystick.agents.agent", "Agent"),
    ("tallystick.history.history", "History"),
    ("tallystick.runs.steps", "Steps"),
    ("tallystick.runs.turn", "Turn"),
    ("tallystick.outbox.outbox", "Outbox"),
    ("tallystick.payloads.payloads", "Payloads"),
    ("tallystick._cluster.members", "Members"),
    ("tallystick.access", "Access"),
    ("tallystick.secrets.client_secrets", "Secrets"),
    ("tallystick.agents.append_stream", "AppendStream"),
    ("tallystick.agents.append_stream", "PendingAppend"),
    ("tallystick.leases.lease", "Lease"),
    ("tallystick.runs.pause", "Pause"),
    ("tallystick.workflows.handle", "RunHandle"),
    ("tallystick.workflows.run_claims", "RunClaim"),
    ("tallystick.workflows.worker", "Worker"),
    ("tallystick.teams.transaction", "TeamTransaction"),
    ("tallystick.teams.team", "Team"),
    ("tallystick.schemas.registry", "Schemas"),
    ("tallystick.retention", "Retention"),
    ("tallystick.contexts.context", "Context"),
    ("tallystick.contexts.transaction", "Transaction"),
    ("tallystick.contexts.stored_context", "StoredContext"),
    ("tallystick.contexts.presence", "Presence"),
    ("tallystick.contexts.views.map", "MapView"),
    ("tallystick.contexts.views.list", "ListView"),
    ("tallystick.contexts.views.text", "TextView"),
    ("tallystick.contexts.views.text_anchor", "TextAnchor"),
    ("tallystick.contexts.views.counter", "CounterView"),
    ("tallystick.contexts.views.set", "SetView"),
    ("tallystick.contexts.views.register", "RegisterView"),
    ("tallystick.contexts.views.board", "BoardView"),
    ("tallystick.contexts.views.claims", "Claim"),
)
ON_LOOP: Final = frozenset({"Outbox"}) | {name for module, name in CLASSES if module.startswith("tallystick.contexts.")}
"""Classes whose plain methods belong to the thread of the loop."""
VIEWS: Final = frozenset(name for module, name in CLASSES if module.startswith("tallystick.contexts.views."))
"""Classes that read their document even for `repr`."""
ALONE_ON_LOOP: Final = frozenset({("Lease", "lose")})
"""Other such methods: they wake who waits on the loop."""
NARROWED: Final = frozenset({("MapView", "update")})
"""Methods that take less than those of the collection do."""
LOOSE: Final = {("ListView", "__setitem__"): "index, assignment"}
"""Overloaded methods whose pairs of types their own signature cannot say."""
OVERLOADED: Final = frozenset(("Agent", name) for name in ("ask", "continue_as", "run", "schedule", "start"))
"""Methods whose overloads take arguments that mypy can't match with their own signature."""
BASES: Final = (("tallystick.contexts.views.root", "View"),)
"""Base classes, whose public methods the twins of their subclasses have too."""
COLLECTIONS: Final = frozenset({"Mapping", "MutableMapping", "MutableSequence", "MutableSet"})
"""Bases that twins have too."""
SKIPPED: Final = frozenset({("Client", "runtime"), ("Context", "doc"), ("Pause", "renewed_while_blocked")})
"""Members without a twin: what they give belongs to the thread of the event loop."""
CALLED_HERE: Final = {
    ("Agent", "step"): ("effect", "on_ambiguous", "change"),
    ("Schemas", "migrate"): ("progress",),
    ("Payloads", "put"): ("progress",),
    ("Payloads", "get"): ("progress",),
    ("Payloads", "save"): ("progress",),
}
"""Methods that call what the caller hands in, on the caller's own thread, and the parameters that those are."""
BY_HAND: Final = {
    ("Agent", "first"): ("sync_first", "tallystick._blocking.run"),
    ("Agent", "results"): ("sync_results", "tallystick._blocking.run"),
    ("Agent", "run"): ("run_sync", "tallystick._blocking.run"),
    ("Agent", "wait_for"): ("sync_wait_for", "tallystick._blocking.run"),
    ("RunClaim", "release"): ("sync_release", "tallystick._blocking.run"),
    ("Client", "check_runs"): ("sync_check", "tallystick._blocking.run"),
    ("Client", "worker"): ("sync_worker", "tallystick._blocking.run"),
}
"""Methods whose twin is a function, with its module: it gets the twin, the portal and the inner object first."""
PLAIN: Final = {
    ("Agent", "run"): ("Awaitable[ResultT]", "ResultT"),
    ("Agent", "first"): ("Coroutine[Any, Any, Any]", "Callable[[], Any]"),
}
"""What a signature says of functions that are coroutine functions for the asyncio client alone, and in the twin."""
ONLY_TYPES: Final = frozenset({"Draft"})
"""Classes without a twin that only type checkers import, since they need pycrdt."""
OWNER: Final = "Client"
"""The class that owns the thread: closing it ends the thread."""
FACTORY: Final = ("tallystick._connect", "connect")

FRONT: Final = "sync.py"
TWINS: Final = "_generated/twins.py"
CONTEXT_TWINS: Final = "_generated/context_twins.py"
"""The twins of contexts are apart, since they need pycrdt, which takes a while to import."""
FILES: Final = (FRONT, TWINS, CONTEXT_TWINS)

HEADER: Final = '''"""The blocking client, which has the same calls as `tallystick`, for code without an event loop.

Example:
    with tallystick.sync.connect("127.0.0.1:7420", namespace="demo") as client:
        agent = client.agent("migrator")
        agent.append(ops.set("/next_batch", 2), cause="tool:copy#17")
        with client.watch(agent="migrator") as events:
            for event in events: ...

A client may be used by several threads; each call waits for its own answer. Iterators are closed by `with`,
or when dropped.

Generated by scripts/generate_sync.py from the asyncio client; `make proto` writes it again. Do not edit.
"""

from __future__ import annotations
'''

_TWINS_HEADER: Final = '''"""Classes of `tallystick.sync`{which}.

Generated by scripts/generate_sync.py from the asyncio client; `make proto` writes it again. Do not edit.
"""

{exempt}from __future__ import annotations
'''
_SHADOWS_BUILTINS: Final = "# ruff: noqa: A002\n\n"
"""Some methods have a parameter such as `id`, which their source allows in place."""
_LOADER: Final = '''
def __getattr__(name: str) -> object:
    """Load a class when it is first needed, so that `connect` can start the node of a folder before that."""
    if name not in __all__:
        raise AttributeError(f"module {{__name__!r}} has no attribute {{name!r}}")
    twins = importlib.import_module("{twins}")
    value: object = getattr(twins if hasattr(twins, name) else importlib.import_module("{contexts}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    """Return all names, also those that are not loaded yet."""
    return sorted({{*globals(), *__all__}})
'''

_TWINS: Final = {name: f"Sync{name}" for _, name in CLASSES}
_FILE_OF: Final = {name: CONTEXT_TWINS if ".contexts." in module else TWINS for module, name in CLASSES}
_ENTER: Final = """
    def __enter__(self) -> Self:
        {enter}
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        {leave}
"""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def render(path: str = FRONT) -> str:
    """The text of one file of the blocking client, formatted."""
    names = sorted({name for name, _ in (*CLASSES, *BASES, FACTORY)})
    modules = {name: ast.parse((PACKAGE.parent / f"{name.replace('.', '/')}.py").read_text()) for name in names}
    return _formatted("\n\n".join(_front(modules) if path == FRONT else _twins(modules, path)) + "\n")


def _front(modules: dict[str, ast.Module]) -> list[str]:
    """The parts of `sync.py`. It imports only what the module of `connect` imports."""
    used: set[str] = set()
    factory = _factory(_find(modules[FACTORY[0]], FACTORY[1]), used)
    late = {name for item in modules[FACTORY[0]].body if isinstance(item, ast.If) for name in _imported(item)}
    typed = [*_imports(modules, {"SyncIterator", *used & late}), *map(_twin_import, _TWINS)]
    imports = ["import importlib", "from tallystick import _connect", *_imports(modules, used - late)]
    names = sorted(["SyncIterator", *_TWINS.values(), FACTORY[1]], key=lambda name: (name.islower(), name))
    loader = _LOADER.format(twins=_module_of(TWINS), contexts=_module_of(CONTEXT_TWINS))
    return [HEADER, _import_block(imports, typed), factory, loader, f"__all__ = {names!r}"]


def _twins(modules: dict[str, ast.Module], path: str) -> list[str]:
    """The parts of a file with twins."""
    bases: dict[str, list[ast.stmt]] = {}
    for module, name in BASES:
        bases[name] = _inherited(_find_class(modules[module], name), bases)
    used: set[str] = set()
    parts = []
    for module, name in CLASSES:
        if _FILE_OF[name] == path:
            found = _find_class(modules[module], name)
            found.body = _inherited(found, bases)
            parts.append(_class(found, used))
    typed = [_twin_import(name) for name, twin in _TWINS.items() if twin in used and _FILE_OF[name] != path]
    typed += _imports(modules, used & ONLY_TYPES)
    imports = _imports(modules, {"Self", "TracebackType", "Portal", "SyncIterator", *used - ONLY_TYPES})
    which, exempt = (" for contexts", "") if path == CONTEXT_TWINS else ("", _SHADOWS_BUILTINS)
    header = _TWINS_HEADER.format(which=which, exempt=exempt)
    return [header, _import_block(imports, typed), *parts]


def _import_block(imports: list[str], typed: list[str]) -> str:
    """Imports, and after them those that only type checkers need."""
    if not typed:
        return "\n".join(imports)
    lines = ["from typing import TYPE_CHECKING", *imports, "", "if TYPE_CHECKING:"]
    return "\n".join([*lines, *(f"    {line}" for line in typed)])


def _imported(node: ast.AST) -> Iterator[str]:
    return (item.name for item in ast.walk(node) if isinstance(item, ast.alias))


def _module_of(path: str) -> str:
    return "tallystick." + path.removesuffix(".py").replace("/", ".")


def _twin_import(name: str) -> str:
    return f"from {_module_of(_FILE_OF[name])} import {_TWINS[name]}"


def _factory(node: ast.AST, used: set[str]) -> str:
    if not isinstance(node, ast.FunctionDef):
        raise SystemExit(f"{FACTORY[1]} is no function")
    call = f"{FACTORY[0].rpartition('.')[2]}.{node.name}({_arguments(node)})"
    twin = _TWINS[OWNER]
    imports = f"    from tallystick._blocking.portal import Portal\n    {_twin_import(OWNER)}\n"
    body = f"    inner = {call}\n{imports}\n    return {twin}(Portal(), inner)\n"
    return f"def {node.name}({_signature(node, used)}) -> {twin}:\n{_docstring(node, 4)}{body}"


def _class(node: ast.ClassDef, used: set[str]) -> str:
    used.add(node.name)
    twin = _TWINS[node.name]
    bases = [base for base in node.bases if _base_name(base) in COLLECTIONS]
    used.update(name for base in bases for name in _names(base))
    head = f"({', '.join(map(ast.unparse, bases))})" if bases else ""
    parameters = f"[{', '.join(_parameter_names(node))}]" if node.type_params else ""
    text = f"class {twin}{_type_parameters(node, used)}{head}:\n{_docstring(node, 4)}\n"
    text += f"    def __init__(self, portal: Portal, inner: {node.name}{parameters}) -> None:\n"
    text += "        self._portal = portal\n        self._inner = inner\n"
    functions = [item for item in node.body if isinstance(item, Function)]
    if any(item.name == "__aenter__" for item in functions):
        leave = "self._portal.run(self._inner.__aexit__(kind, error, trace))"
        text += _ENTER.format(
            enter="self._portal.run(self._inner.__aenter__())", leave="self.close()" if node.name == OWNER else leave
        )
    public = [item for item in functions if _is_public(item, node.name)]
    return text + "".join(f"\n{_method(item, node.name, used)}" for item in public)


def _is_public(node: Function, owner: str) -> bool:
    if node.name.startswith("__") and owner in ON_LOOP:
        return node.name not in ("__init__", "__enter__", "__exit__", "__aenter__", "__aexit__")
    return _is_handed_on(node) and (owner, node.name) not in SKIPPED


def _is_handed_on(node: Function) -> bool:
    return node.name == "__repr__" or not node.name.startswith("_")


def _base_name(base: ast.expr) -> str:
    return ast.unparse(base.value if isinstance(base, ast.Subscript) else base)


def _method(node: Function, owner: str, used: set[str]) -> str:
    if node.returns is None:
        raise SystemExit(f"{owner}.{node.name} has no return type")
    decorators = {item.id for item in node.decorator_list if isinstance(item, ast.Name)}
    name = node.name + _type_parameters(node, used)
    if "overload" in decorators:
        used.add("overload")
        signature, returns = _signature(_with_plain_functions(node, owner), used), _returned(node.returns, "", used)[0]
        return f"    @overload\n    def {name}({signature}) -> {returns}: ...\n"
    is_property = "property" in decorators
    called = CALLED_HERE.get((owner, node.name), ())
    inner = f"self._inner.{node.name}" + ("" if is_property else f"({_arguments(node, called)})")
    by_hand = BY_HAND.get((owner, node.name))
    if by_hand:
        used.add(by_hand[0])
        inner = f"{by_hand[0]}(self, self._portal, self._inner, {_arguments(node)})"
    elif called:
        inner = f"self._portal.run_with_callbacks(lambda here: {inner})"
    elif isinstance(node, ast.AsyncFunctionDef) and not _is_generator(node):
        inner = f"self._portal.run({inner})"
    elif node.name == "__repr__" and owner not in VIEWS:  # also works after the client was closed
        inner = "repr(self._inner)"
    elif node.name == "__iter__":
        inner = "iter(self._portal.call(lambda: list(self._inner)))"
    elif owner in ON_LOOP or (owner, node.name) in ALONE_ON_LOOP:
        inner = f"self._portal.call(lambda: {inner})"
    if owner == OWNER and node.name == "close":
        inner = "self._portal.close(self._inner.close)"
    returns, body = _returned(node.returns, inner, used)
    if (result := _base_name(node.returns)) in _TWINS and _FILE_OF[result] != _FILE_OF[owner]:
        used.add(_TWINS[result])
        body = f"{_twin_import(result)}\n\n        {body}"
    head = "    @property\n" if is_property else ""
    ignored = "  # type: ignore[override]" if (owner, node.name) in NARROWED else ""
    signature = _signature(_with_plain_functions(node, owner), used)
    if (owner, node.name) in OVERLOADED:
        signature = f"  # type: ignore[misc]\n{signature}"
    head += f"    def {name}({signature}) -> {returns}:{ignored}\n"
    body += f"  # type: ignore[{LOOSE[owner, node.name]}]" if (owner, node.name) in LOOSE else ""
    docstring = "" if node.name.startswith("__") else _docstring(node, 8)
    return f"{head}{docstring}        {body}\n"


def _type_parameters(node: Function | ast.ClassDef, used: set[str]) -> str:
    used.update(name for each in node.type_params for name in _names(each))
    return f"[{', '.join(map(ast.unparse, node.type_params))}]" if node.type_params else ""


def _parameter_names(node: ast.AST) -> list[str]:
    kinds = ast.TypeVar | ast.ParamSpec | ast.TypeVarTuple
    return [each.name for each in getattr(node, "type_params", ()) if isinstance(each, kinds)]


def _is_generator(node: Function) -> bool:
    return isinstance(node.returns, ast.Subscript) and ast.unparse(node.returns.value) == "AsyncGenerator"


def _returned(annotation: ast.expr, inner: str, used: set[str]) -> tuple[str, str]:
    """The twin's return type, and the statement that gives the value."""
    if isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) == "AsyncGenerator":
        item = annotation.slice
        used.update(_names(item))
        return f"SyncIterator[{ast.unparse(item)}]", f"return SyncIterator(self._portal, {inner})"
    text = ast.unparse(annotation)
    if (name := _base_name(annotation)) in _TWINS:
        used.update(_names(annotation.slice) if isinstance(annotation, ast.Subscript) else ())
        return _TWINS[name] + text.removeprefix(name), f"return {_TWINS[name]}(self._portal, {inner})"
    used.update(_names(annotation))
    return text, inner if text in ("None", "NoReturn") else f"return {inner}"


def _signature(node: Function, used: set[str]) -> str:
    used.update(_names(node.args))
    return ast.unparse(node.args)


def _with_plain_functions(node: Function, owner: str) -> Function:
    if (owner, node.name) not in PLAIN:
        return node
    (plain,) = ast.parse(ast.unparse(node).replace(*PLAIN[owner, node.name])).body
    if not isinstance(plain, Function):
        raise SystemExit(f"{node.name} is not a function")
    return plain


def _arguments(node: Function, called: tuple[str, ...] = ()) -> str:
    """The parameters, handed on; those that are called here as such."""

    def handed(item: ast.arg) -> str:
        return f"here({item.arg})" if item.arg in called else item.arg

    positional = [handed(item) for item in (*node.args.posonlyargs, *node.args.args) if item.arg != "self"]
    starred = [f"*{node.args.vararg.arg}"] if node.args.vararg else []
    named = [f"{item.arg}={handed(item)}" for item in node.args.kwonlyargs]
    rest = [f"**{node.args.kwarg.arg}"] if node.args.kwarg else []
    return ", ".join([*positional, *starred, *named, *rest])


def _docstring(node: Function | ast.ClassDef, indent: int) -> str:
    text = ast.get_docstring(node)
    if text is None:
        raise SystemExit(f"{node.name} has no docstring")
    for before, after in (
        ("async def ", "def "),
        ("async with ", "with "),
        ("`async with`", "`with`"),
        ("async for ", "for "),
        ("await ", ""),
        ("tallystick.connect(", "tallystick.sync.connect("),
    ):
        text = text.replace(before, after)
    pad = " " * indent
    lines = [f"{pad}{line}".rstrip() for line in text.splitlines()]
    closing = f"\n{pad}" if len(lines) > 1 else ""
    return f'{pad}"""' + "\n".join(lines).removeprefix(pad) + f'{closing}"""\n'


def _imports(modules: dict[str, ast.Module], used: set[str]) -> list[str]:
    """Imports of every name that signatures use, from where the asyncio source has it."""
    sources = {
        "Self": "typing",
        "TracebackType": "types",
        "Portal": "tallystick._blocking.portal",
        "SyncIterator": "tallystick._blocking.portal",
        **dict(BY_HAND.values()),
    }
    for name, module in modules.items():
        for item in module.body:
            if isinstance(item, ast.ImportFrom) and item.module:
                sources.update({alias.asname or alias.name: item.module for alias in item.names})
            if isinstance(item, ast.If):  # for type checkers alone
                inner = [part for part in item.body if isinstance(part, ast.ImportFrom) and part.module]
                sources.update({alias.name: str(part.module) for part in inner for alias in part.names})
        for item in module.body:
            defined = _defined(item)
            if defined:
                sources[defined] = name
    sources["Consistency"] = "tallystick._model.consistency"  # Most modules have it from one that loads much more.
    parameters = {name for module in modules.values() for node in ast.walk(module) for name in _parameter_names(node)}
    lines = []
    for name in sorted(used - parameters - set(_TWINS.values()) - set(dir(builtins))):
        if name not in sources:
            raise SystemExit(f"no import gives {name}")
        if name.isupper() and len(_constants_named(name, modules)) > 1:
            raise SystemExit(f"two modules give the constant {name}, and a default would get the wrong one: rename one")
        lines.append(f"from {sources[name]} import {name}")
    return lines


def _constants_named(name: str, modules: dict[str, ast.Module]) -> set[str]:
    """The modules that define a constant which these modules use."""
    found = {owner for owner, module in modules.items() if name in map(_defined, module.body)}
    imports = (item for module in modules.values() for item in module.body if isinstance(item, ast.ImportFrom))
    return found | {str(item.module) for item in imports if any(alias.name == name for alias in item.names)}


def _defined(node: ast.stmt) -> str:
    if isinstance(node, ast.ClassDef | ast.FunctionDef):
        return node.name
    if isinstance(node, ast.TypeAlias):
        return node.name.id
    if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
        return node.target.id
    if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
        return node.targets[0].id
    return ""


def _names(node: ast.AST) -> Iterator[str]:
    return (item.id for item in ast.walk(node) if isinstance(item, ast.Name))


def _inherited(node: ast.ClassDef, bases: dict[str, list[ast.stmt]]) -> list[ast.stmt]:
    """What the class has, and the public methods that it has from its bases."""
    handed = [item for base in node.bases for item in bases.get(_base_name(base), ())]
    return [*node.body, *(item for item in handed if isinstance(item, Function) and _is_handed_on(item))]


def _find_class(module: ast.Module, name: str) -> ast.ClassDef:
    found = _find(module, name)
    if not isinstance(found, ast.ClassDef):
        raise SystemExit(f"{name} is no class")
    return found


def _find(module: ast.Module, name: str) -> ast.stmt:
    for item in module.body:
        if _defined(item) == name:
            return item
    raise SystemExit(f"{name} is not defined")


def _formatted(text: str) -> str:
    """Sorted imports and the house's format, by the ruff that stands beside this Python."""
    ruff = str(Path(sys.executable).with_name("ruff"))
    name = ["--stdin-filename", str(PACKAGE / "sync.py")]
    for command in (["check", "--select", "I,RUF022", "--fix", "--quiet"], ["format"]):
        done = subprocess.run(
            [ruff, *command, *name, "-"], input=text, text=True, capture_output=True, check=True, cwd=ROOT
        )
        text = done.stdout
    return text


if __name__ == "__main__":
    print(render(*sys.argv[1:]), end="")
