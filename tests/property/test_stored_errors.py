"""Every error can be stored, and whatever is stored can be read: with its class, text, cause and members."""

import asyncio
import enum
import ssl
import traceback
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import tallystick
from tallystick._model.json import decode, encode
from tallystick.runs.errors.stored_errors import VALUE_BYTES, rebuilt_error, stored_error
from tallystick.secrets.redaction import Redaction
from tests.property.examples import share_of

pytestmark = pytest.mark.slow

KEY = "AKIA" + "A" * 16


class Stop(BaseException): ...


class MixedError(KeyError, OSError): ...


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError("no text")


class GuardedError(Exception):
    @property
    def code(self):
        return vars(self).get("code")

    @code.setter
    def code(self, value):
        raise ValueError("it is read-only")


class FinalError(Exception):
    def __init_subclass__(cls):
        raise RuntimeError("it takes no subclasses")


@dataclass(frozen=True)
class FrozenError(Exception):
    code: object = None


class BatchError(ExceptionGroup):
    def __new__(cls, errors):
        return super().__new__(cls, "the batch has failed", errors)

    def __init__(self, errors):
        self.args = ()


class Proxy:
    def __getattr__(self, name):
        raise AttributeError(name) if name.startswith("_repr") else RuntimeError("it is used outside of a request")


class Colour(enum.Enum):
    RED = "red"


def raised(function, *args):
    try:
        function(*args)
    except Exception as error:  # noqa: BLE001 - whatever it raises
        return error
    raise AssertionError("it has not failed")


texts = st.one_of(
    st.text(st.characters(), max_size=5),
    st.sampled_from([KEY, "half \ud83d", "\ufdd0bytes:"]),
    st.builds(lambda: "x" * (VALUE_BYTES + 1)),
)
values = st.recursive(
    texts
    | st.binary(max_size=3)
    | st.integers()
    | st.floats()
    | st.sampled_from([None, True, Colour.RED, object(), len, {1}, 2**64])
    | st.builds(Proxy),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.tuples(inner)
        | st.dictionaries(texts, inner, max_size=2)
        | st.builds(SimpleNamespace, body=inner)
    ),
    max_leaves=3,
)
CLASSES = [
    *(ValueError, KeyError, OSError, TimeoutError, StopIteration, ImportError, AttributeError, ssl.SSLError),
    *(MixedError, UnprintableError, GuardedError, FinalError, FrozenError),
    *(asyncio.CancelledError, KeyboardInterrupt, SystemExit, GeneratorExit, Stop, tallystick.Cancelled),
]
plain_errors = st.one_of(
    st.builds(lambda kind, value: kind(value), st.sampled_from(CLASSES), values),
    st.builds(lambda start: raised((start.encode(errors="replace") + b"\xff").decode), texts),
    st.builds(lambda start: raised(f"{start}\ud83d".encode), texts),
    st.builds(
        raised,
        st.just(pydantic.TypeAdapter(dict[int, Colour]).validate_python),
        st.dictionaries(texts, values, min_size=1).map(lambda each: {**each, "a": 1}),
    ),
)


def dressed(error, cause, attributes):
    object.__setattr__(error, "__cause__", cause)
    vars(error).update(attributes)
    return error


def batch_of(members):
    return BatchError(members) if all(isinstance(each, Exception) for each in members) else members[0]


def compound(inner):
    names, members = (
        texts | st.sampled_from(["code", "__notes__", "__class__"]),
        st.lists(inner, min_size=1, max_size=3),
    )
    return st.one_of(
        st.builds(BaseExceptionGroup, texts, members),
        st.builds(batch_of, members),
        st.builds(dressed, inner, st.none() | inner, st.dictionaries(names, values | inner, max_size=2)),
    )


errors = st.recursive(plain_errors, compound, max_leaves=5)


def again(error):
    return rebuilt_error(decode(encode(stored_error(error))), "a note")


def assert_alike(rebuilt, error, depth=0):
    # An error whose text had credentials has got a subclass with the same name.
    kind = [each for each in type(error).__mro__ if each.__name__ == type(error).__name__][-1]
    assert isinstance(rebuilt, kind)
    assert type(rebuilt).__name__ == type(error).__name__
    if kind is not pydantic.ValidationError:  # It takes no subclass that has the text.
        assert stored_error(rebuilt)["message"] == stored_error(error)["message"]
    if error.__cause__ is not None and depth < 3:
        assert_alike(rebuilt.__cause__, error.__cause__, depth + 1)
    if isinstance(error, BaseExceptionGroup):
        for pair in zip(rebuilt.exceptions, error.exceptions, strict=True):
            assert_alike(*pair, depth + 1)


def assert_printable(error):
    assert isinstance(str(error), str)
    assert "a note" in "".join(traceback.format_exception(error))


@settings(max_examples=share_of(100))
@given(errors)
def test_an_error_comes_back_alike_also_after_a_parent_has_stored_it_again(error):
    rebuilt = again(error)
    assert_alike(rebuilt, error)
    assert_printable(rebuilt)
    assert_alike(again(rebuilt), error)


@settings(max_examples=share_of(100))
@given(errors)
def test_an_error_is_readable_without_its_secrets_and_its_classes(error):
    text = Redaction(kinds=True).json(encode(stored_error(error)))
    assert_printable(rebuilt_error(decode(text.replace(__name__.encode(), b"another.program")), "a note"))
