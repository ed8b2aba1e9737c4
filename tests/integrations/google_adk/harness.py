"""Short forms of ADK's calls, and a model that follows a script."""

from google.adk.events import Event, EventActions
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_response import LlmResponse
from google.adk.sessions.base_session_service import GetSessionConfig
from google.genai import types


def said(text, role="user"):
    return types.Content(role=role, parts=[types.Part(text=text)])


def event(text="hello", delta=None, **fields):
    return Event(author="user", content=said(text), actions=EventActions(state_delta=delta or {}), **fields)


def texts(session):
    return [part.text for each in session.events if each.content for part in each.content.parts if part.text]


async def create(service, session_id="s", state=None, *, user="ann", app="shop"):
    return await service.create_session(app_name=app, user_id=user, session_id=session_id, state=state)


async def get(service, session_id="s", *, user="ann", app="shop", **config):
    selected = GetSessionConfig(**config) if config else None
    return await service.get_session(app_name=app, user_id=user, session_id=session_id, config=selected)


async def delete(service, session_id="s", *, user="ann", app="shop"):
    await service.delete_session(app_name=app, user_id=user, session_id=session_id)


async def listed(service, user=None, app="shop"):
    return (await service.list_sessions(app_name=app, user_id=user)).sessions


class Scripted(BaseLlm):
    """Calls `add` for each word after "buy"; else says how many messages it was given. Streams if asked to."""

    model: str = "scripted"

    async def generate_content_async(self, llm_request, stream=False):
        words = (llm_request.contents[-1].parts[0].text or "").split()
        if words[:1] == ["buy"]:
            calls = [types.Part.from_function_call(name="add", args={"item": word}) for word in words[1:]]
            yield LlmResponse(content=types.Content(role="model", parts=calls))
            return
        if stream:
            yield LlmResponse(content=said("seen", "model"), partial=True)
        yield LlmResponse(content=said(f"seen {len(llm_request.contents)}", "model"))
