"""Valid and invalid JWTs, and the reading of their keys."""

import asyncio
import base64
import contextlib
import hashlib
import hmac
import json
import time

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tallystick import Denied, Reason
from tallystick.testing import eventually
from tallystick_node.access import limits
from tallystick_node.access.active_rules import ActiveRules
from tallystick_node.access.authentication import Authenticator
from tallystick_node.access.identity import Credentials
from tallystick_node.access.jwt_verifier import IssuerKeys, JwtVerifier, parse_keys
from tallystick_node.access.rules import Rules
from tallystick_node.access.tokens import make_token
from tests.cluster.harness.access import make_certs
from tests.cluster.harness.issuer import AUDIENCE, ISSUER, SigningKey, key_set, serve_keys

RSA, EC, ED = (SigningKey(name, name) for name in ("RS256", "ES256", "EdDSA"))


class Node:
    def __init__(self, source, claim):
        self.keys, self.ahead_s = IssuerKeys(str(source)), 0
        self.verifier = JwtVerifier(self.keys, ISSUER, AUDIENCE, claim, self.unix_ms)
        self._authenticator = Authenticator(ActiveRules(), self.unix_ms, self.verifier)

    def unix_ms(self):
        return int((time.time() + self.ahead_s) * 1000)

    async def identify(self, token):
        """Asks twice, as the guard does."""
        with contextlib.suppress(Denied):
            return self._authenticator.identify(Credentials("certified", token))
        await self.settled()
        return self._authenticator.identify(Credentials("certified", token))

    async def settled(self):
        await asyncio.wait_for(self.keys._is_read.wait(), 30)


@contextlib.asynccontextmanager
async def running(source, claim="groups"):
    node = Node(source, claim)
    task = asyncio.create_task(node.keys.run())
    try:
        await node.settled()
        yield node
    finally:
        task.cancel()
        await asyncio.wait((task,))


@pytest.fixture
def file(tmp_path):
    (tmp_path / "keys.json").write_bytes(key_set(RSA, EC, ED))
    return tmp_path / "keys.json"


def encoded(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def with_header(header, secret=None):
    signed = f"{encoded(json.dumps(header).encode())}.{RSA.sign().split('.')[1]}"
    return f"{signed}.{encoded(hmac.digest(secret, signed.encode(), hashlib.sha256)) if secret else ''}"


PEM = RSA.private.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
INVALID = {
    "alg none": (lambda: with_header({"alg": "none", "kid": "RS256"}), "algorithm"),
    "HS256 with the public key": (lambda: with_header({"alg": "HS256", "kid": "RS256"}, PEM), "algorithm"),
    "alg is a list": (lambda: with_header({"alg": []}), "algorithm"),
    "no signature": (lambda: with_header({"alg": "RS256", "kid": "RS256"}), "signature"),
    "another key": (lambda: SigningKey("ES256").sign(), "signature"),
    "kid of another type of key": (lambda: SigningKey("RS256", "ES256", EC.private).sign(), "not in jwt_keys"),
    "unknown kid": (lambda: SigningKey("other").sign(), "not in jwt_keys"),
    "wrong iss": (lambda: EC.sign(iss=ISSUER[:-1]), "`iss`"),
    "wrong aud": (lambda: EC.sign(aud=AUDIENCE[:-1]), "`aud`"),
    "expired": (lambda: EC.sign(exp=time.time() - 31), "expired"),
    "not yet valid": (lambda: EC.sign(nbf=time.time() + 300), "`nbf`"),
    **{f"no {name}": (lambda name=name: EC.sign(**{name: None}), f"`{name}`") for name in ("sub", "exp", "iss", "aud")},
    **{f"exp {value}": (lambda value=value: EC.sign(exp=value), "`exp`") for value in ("9999999999", float("nan"))},
    **{f"sub {sub!r:.9}": (lambda sub=sub: EC.sign(sub=sub), "`sub`") for sub in ("", 7, "a\n", "\ud800", "a" * 201)},
    "huge": (lambda: EC.sign(more="x" * 7000), "characters"),
    "deep": (lambda: f"{encoded(b'[' * 5000)}.e30.", "cannot be read"),
    "no JWT": (lambda: "\udc80", "cannot be read"),
}


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("case", INVALID)
async def test_an_invalid_token_is_refused_despite_a_certificate(file, case):
    make, why = INVALID[case]
    async with running(file) as node:
        with pytest.raises(Denied, match=why) as refused:
            await node.identify(make())
    assert refused.value.reason is Reason.UNAUTHENTICATED


@pytest.mark.asyncio
async def test_valid_tokens_and_their_groups(file):
    near = {"nbf": time.time() + 20, "iat": time.time() + 20, "aud": ["other", AUDIENCE]}
    async with running(file, "realm.roles") as node:
        for key in (RSA, EC, ED, SigningKey(None, "ES256", EC.private)):
            identity = await node.identify(key.sign(realm={"roles": ["a", 1, "b"]}, **near))
            assert identity[:3] == ("oidc:ann", "jwt", ("group:a", "group:b"))
        assert (await node.identify(EC.sign(**{"realm.roles": "a b"}, exp=10**400))).groups == ("group:a b",)


@pytest.mark.asyncio
async def test_the_cache_is_bounded_and_ends_with_exp_and_with_the_key(file, monkeypatch):
    monkeypatch.setattr(limits, "JWTS_IN_MEMORY", 3)
    async with running(file) as node:
        for number in range(5):
            await node.identify(token := EC.sign(sub=str(number)))
        assert len(node.verifier._verified) == 3
        node.ahead_s = 700
        with pytest.raises(Denied, match="expired"):
            await node.identify(token)
        node.ahead_s = 0
        await node.identify(token)
        file.write_bytes(key_set(RSA).decode().encode("utf-16"))

        async def has_changed():
            return len(node.keys.keys) == 1

        await eventually(has_changed, within_s=30, what="the new keys")
        with pytest.raises(Denied, match="not in jwt_keys"):
            await node.identify(token)


@pytest.mark.slow(keep=2)
@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("status", "body", "why"),
    [(500, b"", "500"), (302, b"", "302"), (200, b"<html>", "JSON"), (200, b"{}", "jwks_uri"), (200, None, "bytes")],
)
async def test_the_last_good_keys_stay(tmp_path, monkeypatch, status, body, why):
    monkeypatch.setenv("SSL_CERT_FILE", str(make_certs(tmp_path, node_ids=["a"]) / "ca.pem"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serve_keys(tmp_path) as issuer:
        issuer.body = key_set(EC)
        async with running(issuer.url) as node:
            issuer.status, issuer.body = status, key_set() + b" " * 2**21 if body is None else body
            with pytest.raises(Denied) as refused:
                await node.identify(ED.sign())
            assert refused.value.reason is Reason.BEHIND
            assert why in node.keys.problem
            assert (await node.identify(EC.sign())).name == "oidc:ann"
            assert issuer.requests == 2


@pytest.mark.asyncio
async def test_keys_of_a_server_that_is_not_trusted_are_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serve_keys(make_certs(tmp_path, node_ids=["a"])) as issuer:
        issuer.body = key_set(EC)
        async with running(issuer.url) as node:
            assert "CERTIFICATE_VERIFY_FAILED" in node.keys.problem
            assert not node.keys.keys


@pytest.mark.asyncio
async def test_a_set_without_a_usable_key_is_logged(file, caplog):
    file.write_text(json.dumps({"keys": [{**EC.jwk, "kty": "ec"}]}))
    async with running(file) as node:
        assert [record.event for record in caplog.records] == ["jwt_keys_failed"]
        assert "no valid key" in node.keys.alarm


@pytest.mark.asyncio
@pytest.mark.parametrize("kind", ["application/json", "application/jwk-set+json"])
async def test_keys_are_read_from_an_issuer_with_only_one_media_type(tmp_path, monkeypatch, kind):
    monkeypatch.setenv("SSL_CERT_FILE", str(make_certs(tmp_path, node_ids=["a"]) / "ca.pem"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serve_keys(tmp_path) as issuer:
        issuer.body, issuer.media_type = key_set(EC), kind
        async with running(issuer.url) as node:
            assert (len(node.keys.keys), node.keys.alarm) == (1, "")


def test_a_static_token_expires_by_the_given_clock():
    token, active, now_ms = make_token("ann", 1000), ActiveRules(), 999
    active.update(1, Rules(tokens={token.token_id: token.stored}).encode())
    authenticator = Authenticator(active, lambda: now_ms)
    assert authenticator.identify(Credentials("bob", token.text)) == ("ann", f"token:{token.token_id}", (), 1000)
    now_ms = 1000
    with pytest.raises(Denied, match="expired"):
        authenticator.identify(Credentials("bob", token.text))


def test_keys_that_cannot_be_used_are_skipped():
    short = SigningKey("short", "RS256", rsa.generate_private_key(65537, 1024))  # noqa: S505
    others = [{"kty": "oct", "k": "YQ"}, {**RSA.jwk, "use": "enc"}, {**RSA.jwk, "alg": "PS256"}, {**EC.jwk, "x": 1}]
    listed = [*others, short.jwk, {"kty": []}, "text", ED.jwk]
    assert [key.kid for key in parse_keys(json.dumps({"keys": listed}).encode())] == ["EdDSA"]
