"""Rewrites a schema so that all its references are `#` or `#/$defs/NAME`, the only ones that the other modules read.

jsonschema-rs finds the targets of `$id`, `$anchor`, `$dynamicRef` and of pointers to any place, also in its own
meta-schemas. Values are always validated with the original schema.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final, NamedTuple, cast
from urllib.parse import quote

from tallystick.errors import Invalid
from tallystick_node.core import limits
from tallystick_node.core.json_values import JsonObject, JsonValue, canonical_json, load_json
from tallystick_node.schemas.subschemas import (
    DEFS,
    ROOT,
    children,
    definition_name,
    definitions_of,
    escape_token,
    location,
    subschemas,
)

if TYPE_CHECKING:
    from jsonschema_rs import Resolved, Resolver

_BASE: Final = "json-schema:///"
"""URI of a schema without `$id`, as in jsonschema-rs."""

_RESOLVED: Final = frozenset(("$id", "$anchor", "$dynamicAnchor", "$dynamicRef"))


class ResolvedSchema(NamedTuple):
    """A schema whose references are `#` or `#/$defs/NAME`.

    Attributes:
        document: the schema; the original one if it has no other references.
        is_exact: whether it accepts the same values as the original. If not, the target of a `$dynamicRef` depends on
            the schemas that lead to it, and the document has all possible targets as alternatives.
    """

    document: JsonObject
    is_exact: bool = True


def resolve_references(root: JsonObject) -> ResolvedSchema:
    """Return the schema with simple references.

    Raises:
        Invalid: a reference has no target in the document; `metadata["path"]` is the place.
    """
    return ResolvedSchema(root) if has_simple_references(root) else _Resolution(root).result()


def has_simple_references(root: JsonObject) -> bool:
    """Return whether the only references are `#` and `#/$defs/NAME`."""
    return all(_is_simple(root, schema) for _, schema in subschemas(root))


def invalid(path: str, why: str) -> Invalid:
    """Return the error for a place in a schema."""
    return Invalid(f"document at {path or '/'}: {why}", metadata={"field": "document", "path": path})


def _is_simple(root: JsonObject, schema: JsonObject) -> bool:
    if _RESOLVED & schema.keys():
        return False
    reference = schema.get("$ref", ROOT)
    if not isinstance(reference, str) or reference == ROOT:
        return reference == ROOT
    is_one = reference.startswith(DEFS) and "/" not in reference[len(DEFS) :]
    return is_one and definition_name(reference) in definitions_of(root)


class _Resolution:
    """Copies the targets of a schema's references into its `$defs`."""

    def __init__(self, root: JsonObject) -> None:
        self._copy = cast("JsonObject", load_json(canonical_json(root)))
        self._missing: set[str] = set()
        self._whole = self._resolver(root)
        self._definitions = dict(definitions_of(self._copy))
        self._targets = {_target_key(self._whole.lookup(ROOT)): ROOT}
        for name in self._definitions:
            simple = _reference_to(name)
            self._targets[_target_key(self._whole.lookup(simple))] = simple
        self._known: dict[tuple[str, str], str] = {}
        self._left: list[tuple[str, JsonValue, Resolver]] = [("", self._copy, self._whole)]
        self._anchors: dict[str, dict[str, None]] = {}
        self._dynamic: dict[str, str] = {}
        self._bytes = 0

    def result(self) -> ResolvedSchema:
        while self._left:
            path, schema, resolver = self._left.pop()
            if isinstance(schema, dict):
                self._simplify(path, schema, resolver)
        for anchor, name in self._dynamic.items():
            self._definitions[name] = {"anyOf": [{"$ref": each} for each in self._anchors[anchor]]}
        is_exact = all(len(self._anchors[anchor]) == 1 for anchor in self._dynamic)
        return ResolvedSchema({**self._copy, "$defs": self._definitions}, is_exact)

    def _simplify(self, path: str, schema: JsonObject, resolver: Resolver) -> None:
        for at, each in children(path, schema):
            self._left.append((at, each, self._inside(at, each, resolver)))
        anchor, dynamic = schema.get("$dynamicAnchor"), schema.get("$dynamicRef")
        if isinstance(anchor, str):
            target = self._simple(f"{path}/$dynamicAnchor", f"#{anchor}", resolver)
            self._anchors.setdefault(anchor, {})[target] = None
        if "$ref" in schema:
            schema["$ref"] = self._simple(f"{path}/$ref", schema["$ref"], resolver)
        if dynamic is not None:
            others = schema.get("allOf", [])
            target = self._simple_dynamic(f"{path}/$dynamicRef", dynamic, resolver)
            schema["allOf"] = [*(others if isinstance(others, list) else ()), {"$ref": target}]
        for keyword in (*_RESOLVED, *(("$schema", "$defs") if path else ())):
            schema.pop(keyword, None)

    def _inside(self, path: str, schema: JsonValue, resolver: Resolver) -> Resolver:
        """Return the resolver of the references inside a subschema."""
        if not isinstance(schema, dict) or "$id" not in schema:
            return resolver
        return self._find(f"{path}/$id", schema["$id"], resolver).resolver

    def _simple(self, path: str, reference: JsonValue, resolver: Resolver) -> str:
        """Return the simple form of a reference. Its target becomes a definition, if it isn't one."""
        known = (resolver.base_uri, str(reference))
        if known in self._known:
            return self._known[known]
        found = self._find(path, reference, resolver)
        key = _target_key(found)
        self._bytes += len(key[1])
        if self._bytes > limits.SCHEMA_REFERRED_BYTES:
            raise invalid(path, f"the targets of all references have more than {limits.SCHEMA_REFERRED_BYTES} bytes")
        if key not in self._targets:
            name = self._free_name(known[1] if resolver.base_uri == self._whole.base_uri else "".join(known))
            self._definitions[name] = contents = cast("JsonValue", found.contents)
            self._targets[key] = _reference_to(name)
            self._left.append((location(self._targets[key]), contents, found.resolver))
        self._known[known] = self._targets[key]
        return self._known[known]

    def _simple_dynamic(self, path: str, reference: JsonValue, resolver: Resolver) -> str:
        """Return a reference to all possible targets of a `$dynamicRef`."""
        contents = self._find(path, reference, resolver).contents
        anchor = str(reference).partition("#")[2]
        if not isinstance(contents, dict) or contents.get("$dynamicAnchor") != anchor:
            return self._simple(path, reference, resolver)
        self._simple(path, reference, resolver)  # its anchor is one of the targets
        if anchor not in self._dynamic:
            self._dynamic[anchor] = self._free_name(f"$dynamicRef #{anchor}")
        return _reference_to(self._dynamic[anchor])

    def _free_name(self, name: str) -> str:
        while name in self._definitions:
            name += "_"
        return name

    def _find(self, path: str, reference: JsonValue, resolver: Resolver) -> Resolved:
        from jsonschema_rs import ReferencingError

        if not isinstance(reference, str):
            raise invalid(path, "it must be a text")
        with contextlib.suppress(ReferencingError, ValueError):
            found = resolver.lookup(reference)
            if found.resolver.base_uri not in self._missing:
                return found
        raise invalid(
            path, f"{reference[:200]!r} is not in this schema, and nothing is loaded from the network: add it to $defs"
        )

    def _resolver(self, root: JsonObject) -> Resolver:
        """Return the resolver of references at the root of the schema."""
        from jsonschema_rs import Draft202012, ReferencingError, Registry

        def retrieve(uri: str) -> bool:
            self._missing.add(uri)
            return True

        try:
            registry = Registry([(_BASE, root)], draft=Draft202012, retriever=retrieve)
            return registry.resolver(_BASE).lookup(ROOT).resolver
        except (ReferencingError, ValueError) as error:
            raise invalid("", f"its references cannot be resolved: {str(error)[:300]}") from None


def _target_key(found: Resolved) -> tuple[str, bytes]:
    """Return what distinguishes a schema from others: the base of its references, and its text."""
    return found.resolver.base_uri, canonical_json(cast("JsonValue", found.contents))


def _reference_to(name: str) -> str:
    return f"{DEFS}{quote(escape_token(name))}"
