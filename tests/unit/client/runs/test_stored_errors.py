"""An error that a run remembers behaves like the first one, or says what it has lost."""

import asyncio
import errno
import http
import itertools
import json
import subprocess
import urllib.error
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest

import tallystick
from tallystick._model.json import decode, encode
from tallystick.runs.errors import stored_errors
from tallystick.runs.errors.error_classes import local_error_classes
from tallystick.runs.errors.stored_errors import (
    MEMBERS,
    VALUE_BYTES,
    add_local_bases,
    class_warning,
    rebuilt_error,
    size_warning,
    stored_error,
)


def again(error):
    return rebuilt_error(decode(encode(stored_error(error))))


class Response:
    def __init__(self):
        self.status_code = http.HTTPStatus.NOT_FOUND
        self.headers = {"Authorization": "Bearer hunter2"}
        self.stream = iter(())
        self._body = "hunter2"

    def json(self): ...


class ApiError(Exception):
    def __init__(self, *, response):
        self.response, self.api_key = response, "hunter2"

    def __str__(self):
        return f"{self.response.json()} from the service"


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


def raised(function, *args):
    with pytest.raises(Exception) as caught:  # noqa: PT011 - whatever it raises
        function(*args)
    return caught.value


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (KeyError(("a", 1)), ["args"]),
        (FileNotFoundError(errno.ENOENT, "missing", "a.txt"), ["errno", "strerror", "filename", "filename2"]),
        (OSError("only a text"), ["errno"]),
        (raised(json.loads, "{"), ["pos", "msg", "doc"]),
        (raised(b"\xff".decode), ["object", "start", "reason"]),
        (subprocess.CalledProcessError(2, ["ls"], b"\xff"), ["returncode", "cmd", "output"]),
        (urllib.error.URLError(ConnectionRefusedError(111, "refused")), []),
        (
            tallystick.Conflict("taken", reason=tallystick.Reason.LEASE_HELD, metadata={"a": "b"}),
            ["metadata", "advice"],
        ),
        (FrozenError(7), ["code"]),
        (ValueError(object()), []),
    ],
    ids=lambda each: type(each).__name__,
)
def test_an_error_comes_back_with_its_class_text_and_attributes(error, attributes):
    rebuilt = again(error)
    assert isinstance(rebuilt, type(error))
    assert (type(rebuilt).__name__, str(rebuilt)) == (type(error).__name__, str(error))
    assert [getattr(rebuilt, name) for name in attributes] == [getattr(error, name) for name in attributes]


def test_an_object_in_an_error_has_its_plain_fields_and_refuses_the_rest():
    error = ApiError(response=Response())
    rebuilt = again(error)
    assert isinstance(rebuilt, ApiError) and str(rebuilt) == str(error)
    assert rebuilt.response and rebuilt.response.status_code is http.HTTPStatus.NOT_FOUND
    assert getattr(rebuilt.response, "status", None) is None
    for lost in ("json", "stream"):
        with pytest.raises(tallystick.Invalid, match=rf"response\.{lost} could not .* inside the step"):
            getattr(rebuilt.response, lost)
    assert b"hunter2" not in encode(stored_error(error))


def test_a_value_that_is_too_large_cannot_be_mistaken_for_another():
    error = ValueError("short")
    error.body = "x" * VALUE_BYTES
    body = again(error).body
    for use in (bool, len, str, lambda each: each == "", lambda each: "x" in each, lambda each: each.strip()):
        with pytest.raises(tallystick.Invalid):
            use(body)


def test_a_class_is_found_wherever_it_is_defined_and_never_imported():
    class LocalError(LookupError): ...

    assert type(again(LocalError("a"))) is LocalError
    stored = stored_error(LocalError("a"))
    stored["classes"][0] = ["this", "Error"]  # Importing it would print a poem.
    assert type(rebuilt_error(stored)) is LookupError
    stored["classes"][0] = ["subprocess", "Popen"]
    assert type(rebuilt_error(stored)) is LookupError


def test_groups_and_causes_keep_their_errors():
    group = ExceptionGroup("two", [KeyError("a"), ExceptionGroup("inner", [OSError(5, "io")])])
    group.__cause__ = ValueError("first")
    rebuilt = again(group)
    assert repr(rebuilt.exceptions) == repr(group.exceptions)
    assert repr(rebuilt.__cause__) == "ValueError('first')"


def test_an_error_that_contains_itself_is_stored():
    error = ValueError("loop")
    error.itself, error.around = error, SimpleNamespace(error=error)
    assert str(again(error).itself) == "loop"


def test_the_error_of_a_pydantic_model_is_caught_as_one():
    class Answer(pydantic.BaseModel):
        count: int

    rebuilt = again(raised(Answer.model_validate, {"count": "many"}))
    assert isinstance(rebuilt, pydantic.ValidationError)
    assert [(each["type"], each["loc"], each["input"]) for each in rebuilt.errors()] == [
        ("int_parsing", ("count",), "many")
    ]


async def test_the_error_of_a_time_limit_comes_back_with_the_cancellation_that_caused_it():
    with pytest.raises(TimeoutError) as caught:
        await asyncio.wait_for(asyncio.Event().wait(), 0.001)
    stored = stored_error(caught.value)
    assert stored["cause"]["classes"].pop() == ["builtins", "Exception"]  # 0.3.0 needs this class, but didn't store it.
    rebuilt = rebuilt_error(stored)
    assert (type(rebuilt), type(rebuilt.__cause__)) == (TimeoutError, asyncio.CancelledError)


def test_a_group_with_too_many_members_keeps_one_of_each_class():
    members = [*(KeyError(number) for number in range(MEMBERS)), ExceptionGroup("inner", [OSError(5, "io")])]
    stored = stored_error(ExceptionGroup("many", members))
    assert repr(rebuilt_error(stored).exceptions) == repr((*members[: MEMBERS - 1], members[-1]))
    assert "lacks 1 of its members" in size_warning(stored)
    assert size_warning(stored_error(ExceptionGroup("fewer", members[1:]))) == ""


@pytest.mark.parametrize("link", ["__cause__", "__context__"])
def test_an_error_keeps_the_ten_that_have_led_to_it(link):
    errors = [ValueError(number) for number in range(11)]
    for error, earlier in itertools.pairwise(errors):
        setattr(error, link, earlier)
    rebuilt = again(errors[0])
    for error in errors:
        assert (repr(rebuilt), rebuilt.__suppress_context__) == (repr(error), error.__suppress_context__)
        rebuilt = getattr(rebuilt, link)


def test_a_context_that_the_code_has_hidden_is_not_stored():
    error = ValueError()
    error.__context__, error.__suppress_context__ = KeyError("hunter2"), True
    assert b"hunter2" not in encode(stored_error(error))


def test_a_replay_keeps_the_names_and_bases_of_classes_that_were_never_imported():
    stored = stored_error(KeyError("a"))
    stored["classes"][:0] = [["this", "APIConnectionError"], ["builtins", "ValueError"], ["this", "Error"]]
    rebuilt = rebuilt_error(stored, keeps_names=True)
    assert stored_error(rebuilt)["classes"] == stored["classes"]
    assert isinstance(rebuilt, ValueError) and isinstance(rebuilt, KeyError) and tallystick.is_transient(rebuilt)
    assert class_warning(stored) == ""


class MovedError(Exception): ...


@pytest.mark.parametrize("names", [["this", "MovedError"], [__name__, "RemovedError"]])
def test_a_class_that_the_code_may_still_name_leads_to_a_warning(names):
    stored = stored_error(ExceptionGroup("one", [MovedError()]))
    assert class_warning(stored) == ""
    stored["members"][0]["classes"][0] = names
    assert "no class of that name" in class_warning(stored)


def test_so_does_a_name_that_two_classes_share():
    kinds = [type("NotFoundAtService", (LookupError,), {}) for _ in range(2)]
    assert "several classes" in class_warning(stored_error(kinds[0]()))


def test_a_class_from_a_script_of_an_earlier_release_is_found_by_its_name():
    stored = stored_error(MovedError())
    stored["classes"][0] = ["__main__", "MovedError"]
    assert (type(rebuilt_error(stored)), class_warning(stored)) == (MovedError, "")


def test_what_an_error_has_lost_is_still_refused_after_it_was_stored_again():
    rebuilt = again(again(ApiError(response=Response())))
    assert rebuilt.response and rebuilt.response.status_code is http.HTTPStatus.NOT_FOUND
    with pytest.raises(tallystick.Invalid):
        getattr(rebuilt.response, "stream", None)
    with pytest.raises(tallystick.Invalid):
        rebuilt.response.headers.get("Authorization")


def test_an_error_that_is_too_large_as_a_whole_keeps_its_classes_and_small_values(monkeypatch):
    monkeypatch.setattr(stored_errors, "_ERROR_BYTES", 10_000)
    member = OSError(5, "io")
    member.body = "x" * 10_000
    rebuilt = again(ExceptionGroup("all", [KeyError("a"), ExceptionGroup("inner", [member])]))
    assert repr(rebuilt) == "ExceptionGroup('all', [KeyError('a'), OSError(5, 'io')])"
    with pytest.raises(tallystick.Invalid):
        len(rebuilt.exceptions[1].body)


@pytest.mark.parametrize(("module", "is_found"), [("tallystick._earlier_place", True), ("shop.errors", False)])
def test_an_error_of_tallystick_is_found_after_its_module_has_moved(module, is_found):
    stored = stored_error(tallystick.Conflict("no"))
    stored["classes"][0][0] = module
    assert isinstance(rebuilt_error(stored), tallystick.Conflict) is is_found


def _local_class():
    class LocalError(Exception): ...

    return LocalError


def test_an_error_keeps_the_exact_class_that_only_this_execution_has_defined():
    stored = stored_error((old := _local_class())())
    earlier, own = local_error_classes(), _local_class()
    assert add_local_bases(rebuilt := rebuilt_error(stored), earlier) == ""
    assert type(rebuilt) is own
    assert add_local_bases(rebuilt, ()) == ""
    assert isinstance(rebuilt, old) and stored_error(rebuilt)["classes"] == stored["classes"]


def test_too_many_classes_from_one_function_lead_to_a_warning():
    earlier, kinds = local_error_classes(), [_local_class() for _ in range(300)]
    assert "outside the function" in add_local_bases(rebuilt_error(stored_error(kinds[0]())), earlier)
