"""The data keys of an encrypted node, as the first frame to its worker. Other users can read flags, and the
environment is passed on to further programs and written to crash reports."""

from __future__ import annotations

import json

from google.protobuf.wrappers_pb2 import BytesValue

from tallystick_node.storage.encryption.data_keys import DataKey, DataKeys, WrappedKey


def keys_message(data_keys: DataKeys) -> BytesValue:
    """Return the message with the keys."""
    keys = [{"key": key.key.hex(), "stored": key.stored.to_json()} for key in data_keys.keys]
    return BytesValue(value=json.dumps(keys).encode())


def read_keys(frame: bytes) -> DataKeys:
    """Return the keys of that message."""
    keys = json.loads(BytesValue.FromString(frame).value)
    return DataKeys(tuple(DataKey(bytes.fromhex(key["key"]), WrappedKey.from_json(key["stored"])) for key in keys))
