"""Short forms of the SDK's values and calls."""

from a2a.auth.user import User
from a2a.server.cluster import TaskVersion
from a2a.server.context import ServerCallContext
from a2a.types import Artifact, Part, Task, TaskState, TaskStatus

WORKING = TaskState.TASK_STATE_WORKING
WAITING = TaskState.TASK_STATE_INPUT_REQUIRED
COMPLETED = TaskState.TASK_STATE_COMPLETED
CANCELED = TaskState.TASK_STATE_CANCELED


class Named(User):
    def __init__(self, name):
        self._name = name

    @property
    def is_authenticated(self):
        return True

    @property
    def user_name(self):
        return self._name


def caller(name):
    return ServerCallContext(user=Named(name))


ANN = caller("ann")
BOB = caller("bob")


def task(task_id="t", state=WORKING, *, context_id="c", seconds=None, parts=()):
    made = Task(id=task_id, context_id=context_id, status=TaskStatus(state=state))
    if seconds is not None:
        made.status.timestamp.FromSeconds(seconds)
    if parts:
        made.artifacts.append(Artifact(artifact_id="a", parts=[Part(text=each) for each in parts]))
    return made


async def save(store, saved, version=TaskVersion.MISSING, event=None, context=ANN):
    return await store.save(saved, event=event, prev=None, prev_version=version, context=context)


async def log_bytes(client):
    return sum(
        [len(each.raw) async for info in client.agents() async for each in client.agent(info.name).log(raw=True)]
    )
