"""The sources of a client's token, and what is refused before anything is sent."""

from pathlib import Path
from random import Random

import pytest

import tallystick
from tallystick import Denied, Invalid, Unavailable, Undecided
from tallystick._connection.retry import Failure, Retry
from tallystick._connection.token import Token, read_token

TEXT = "tly_0123abcd_" + "Secret-_" * 5 + "abc"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("form", ["{}", "{}\n", "\r\n {} \r\n\r\n"])
def test_a_file_is_read_as_shells_and_editors_save_it(tmp_path, encoding, form):
    (tmp_path / "token").write_bytes(form.format(TEXT).encode(encoding))
    assert read_token(tmp_path / "token") == TEXT


@pytest.mark.parametrize(
    "source", ["", f"Bearer {TEXT}", f'"{TEXT}"', f"{TEXT}\n{TEXT}", TEXT * 200, TEXT.encode(), "./token", Path(TEXT)]
)
def test_other_content_is_refused_without_being_quoted(source):
    with pytest.raises(Invalid) as refused:
        Token(source)
    assert TEXT not in str(refused.value)
    assert refused.value.__cause__ is None


@pytest.mark.parametrize(("endpoint", "why"), [("127.0.0.1:1", "only over TLS"), (None, "folder")])
def test_a_token_is_refused_without_tls(tmp_path, endpoint, why):
    with pytest.raises(Invalid, match=why):
        tallystick.connect(endpoint or tmp_path, token=TEXT)


def test_the_token_stays_while_its_file_is_being_replaced(tmp_path):
    (tmp_path / "token").write_text(TEXT)
    token = Token(tmp_path / "token")
    (tmp_path / "token").write_text("")
    assert token.read() is None
    assert token.metadata == (("authorization", f"Bearer {TEXT}"),)
    assert TEXT not in repr(token)
    assert token.refused({})
    assert isinstance(token.read(), Unavailable)


def test_a_refusal_of_an_earlier_token_needs_no_read():
    token = Token(lambda: TEXT)
    token.read()
    assert token.refused({"token_hash": "00000000"})
    assert not token.is_due()


def test_the_error_of_a_function_is_not_quoted():
    error = Token(lambda: {}[TEXT]).read()
    assert error.message == "the token function raised KeyError"


def test_a_write_that_may_have_been_applied_is_not_reported_as_denied():
    retry = Retry(100.0, Random(0), "key")
    retry.after(Failure(Undecided("no answer"), maybe_applied=True), 0.0)
    with pytest.raises(Undecided):
        retry.after(Failure(Denied("revoked")), 0.0)
