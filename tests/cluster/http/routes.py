"""A request for each route, with its body and its need."""

from tallystick.http import Need

NOTE = {"kind": "note"}
NEEDS = {
    "GET agents?prefix=p": (None, Need("read", prefix="p")),
    "GET agents/a%2Fb/state": (None, Need("read", "a/b")),
    "GET agents/a/log": (None, Need("read", "a")),
    "POST agents/a/log": (NOTE, Need("write", "a")),
    "GET agents/a/checkpoints": (None, Need("read", "a")),
    "POST agents/a/checkpoints": ({"name": "c"}, Need("write", "a")),
    "GET events?agent=a": (None, Need("read", "a")),
    "GET contexts/c": (None, Need("read", context="c")),
    "POST agents/a/runs": ({"workflow": "w"}, Need("start", "a", workflow="w")),
    "GET runs": (None, Need("read")),
    "GET agents/a/runs/r": (None, Need("read", "a")),
    "POST agents/a/runs/r/cancel": (None, Need("cancel", "a")),
    "POST agents/a/runs/r/retry": (None, Need("retry", "a")),
    "GET agents/a/runs/r/output": (None, Need("read", "a")),
    "POST agents/a/messages": ({"message": 1}, Need("send", "a")),
    "GET questions?prefix=p": (None, Need("read", prefix="p")),
    "POST agents/a/questions/q/answer": ({"value": True}, Need("answer", "a")),
}
