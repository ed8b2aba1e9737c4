"""`aws-kms:KEY?region=...&endpoint=...&profile=...`: a symmetric key of AWS KMS, by its ARN, id or alias."""

from __future__ import annotations

import re
from typing import Final

from tallystick._common.encryption.key_services import AwsService, ServiceRefusedError
from tallystick._common.encryption.keys import KEY_BYTES
from tallystick_node.storage.encryption.key_services.service_key import ServiceKey, split_location
from tallystick_node.storage.encryption.limits import KEY_REQUEST_S

_KEY: Final = re.compile(
    r"(?:arn:[a-z-]+:kms:(?P<region>[a-z0-9-]+):\d+:)?"
    r"(?:alias/[A-Za-z0-9/_-]+|(?:key/)?(?:[0-9a-f-]{36}|mrk-[0-9a-f-]{32,36}))"
)
_CONTEXT: Final = {"application": "tallystick"}
"""Shown in CloudTrail, and usable in the conditions of a policy."""


class AwsKmsKey(ServiceKey):
    """It needs the rights `kms:Encrypt` and `kms:Decrypt`. Raises ValueError for a location of another form."""

    def __init__(self, location: str) -> None:
        key, options = split_location(location, ("region", "endpoint", "profile"))
        if (parts := _KEY.fullmatch(key)) is None:
            raise ValueError("must name a key of AWS KMS by its ARN, its id, or as alias/NAME")
        self.name = f"aws-kms:{key}"
        self._key = key.removeprefix("key/")
        self._service = AwsService(
            "kms",
            region=options.get("region") or parts["region"],
            endpoint=options.get("endpoint"),
            profile=options.get("profile"),
            timeout_s=KEY_REQUEST_S,
        )

    def _encrypt(self, key: bytes) -> bytes:
        answer = self._service.call("encrypt", KeyId=self._key, Plaintext=key, EncryptionContext=_CONTEXT)
        return bytes(answer["CiphertextBlob"])

    def _decrypt(self, wrapped: bytes) -> bytes:
        try:
            return self._decrypted(wrapped)
        except ServiceRefusedError as error:
            if error.code == "AccessDeniedException":
                # The answer is the same if the caller has no right to the other key. So check that this one works.
                self._decrypted(self._encrypt(bytes(KEY_BYTES)))
            elif error.code not in {"IncorrectKeyException", "InvalidCiphertextException"}:
                raise
        raise self._wrong_key()

    def _decrypted(self, wrapped: bytes) -> bytes:
        answer = self._service.call("decrypt", KeyId=self._key, CiphertextBlob=wrapped, EncryptionContext=_CONTEXT)
        return bytes(answer["Plaintext"])
