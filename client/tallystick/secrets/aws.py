"""AWS Secrets Manager as a source of secrets."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress

from tallystick.errors import NotFound, Reason
from tallystick.secrets.limits import CACHE_S
from tallystick.secrets.sources import AllowList, SecretSource, checked_cache_s, member, service_errors


class AWSSecrets(SecretSource):
    """AWS Secrets Manager, for references such as `aws:prod/crm`, or `aws:prod/crm#key` for a member of its JSON.

    It needs the extra `aws`, and uses the credentials that boto3 finds.

    Example:
        AWSSecrets(allow=["prod/crm"], region="eu-west-1")

    Args:
        allow: names, each with all below it (`prod/crm/...`); or single members, `prod/crm#key`. ARNs are never
            resolved, since they can name another account.
        region, endpoint, profile: None: as boto3 finds them.
        cache_s: how long a fetched value is used.

    Raises:
        Invalid: an argument has another form, or the extra is not installed.
    """

    scheme = "aws"

    def __init__(
        self,
        *,
        allow: Iterable[str],
        region: str | None = None,
        endpoint: str | None = None,
        profile: str | None = None,
        cache_s: float = CACHE_S,
    ) -> None:
        from tallystick._common.encryption.key_services import AwsService

        self._allow = AllowList(allow, example="prod/crm")
        self.cache_s = checked_cache_s(cache_s)
        self._service = AwsService("secretsmanager", region=region, endpoint=endpoint, profile=profile)

    def __repr__(self) -> str:
        return f"AWSSecrets(allow={self._allow!r})"

    def allows(self, name: str) -> bool:
        """Return whether the secret is one of the allowed ones, or below one."""
        return self._allow.has(name)

    def fetch(self, name: str, timeout_s: float) -> str:  # noqa: ARG002 - boto3 has a limit for each client only
        """Return the current version of a secret, or a member of it."""
        path, _, field = name.partition("#")
        with service_errors():
            answer = self._service.call("get_secret_value", SecretId=path)
        text = answer.get("SecretString")
        if answer.get("Name") != path or not isinstance(text, str):
            raise NotFound("AWS has no text under exactly this name", reason=Reason.SECRET_NOT_FOUND)
        if not field:
            return text
        members = None
        with suppress(ValueError):
            members = json.loads(text)
        return member(members, field)
