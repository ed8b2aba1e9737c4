"""The model of the chat, research and graph examples. It is a fake one unless `MODEL_URL` is set.

For a real model, set `MODEL_URL` to any address that is compatible with OpenAI's, such as `http://127.0.0.1:11434/v1`,
`MODEL_NAME` to the name of the model, and `MODEL_KEY` to the key if the service needs one.
"""

import asyncio
import inspect
import json
import os
import re

import tallystick


async def complete(messages, tools=(), on_token=lambda _token: None):
    """Return the model's next message. In a workflow, each token is also added to the output of the run.

    Messages have the format of OpenAI's chat completions. Tools are functions whose arguments are text.
    """
    request = {"messages": messages, **({"tools": [_describe(tool) for tool in tools]} if tools else {})}
    content, calls, tokens = "", {}, 0
    async for delta in _real(request) if os.environ.get("MODEL_URL") else _fake(request):
        tokens += 1  # Most models send one token at a time. Use your service's own figures for a bill.
        if token := delta.get("content"):
            on_token(token)
            if tallystick.current_run():
                await tallystick.emit(token)
            content += token
        for part in delta.get("tool_calls") or ():  # A call arrives in parts, too.
            call = calls.setdefault(part.get("index", part.get("id")), {"id": part.get("id"), "type": "function"})
            function = call.setdefault("function", {"name": "", "arguments": ""})
            for field in function:
                function[field] += part.get("function", {}).get(field) or ""
    if tallystick.current_run():
        tallystick.usage(output_tokens=tokens)
    return {"role": "assistant", "content": content, **({"tool_calls": list(calls.values())} if calls else {})}


async def ask(prompt):
    """Return the model's answer to one text."""
    return (await complete([{"role": "user", "content": prompt}]))["content"]


def fake_deltas(request):
    """Return the parts of the fake model's answer. It calls a tool for each order that the user names by number."""
    messages = request["messages"]
    text = messages[-1]["content"]
    if messages[-1]["role"] == "tool":
        asked = max(at for at, message in enumerate(messages) if message["role"] == "assistant")
        text = " ".join(message["content"] for message in messages[asked + 1 :])
    elif "tools" in request and (orders := re.findall(r"\d+", text)):
        name = "refund" if "refund" in text.lower() else "track"
        calls = [{"name": name, "arguments": json.dumps({"order": order})} for order in orders]
        return [{"tool_calls": [{"index": at, "id": f"call-{at}", "function": call}]} for at, call in enumerate(calls)]
    elif listed := re.match(r"List (\d+) questions", text):
        text = "\n".join(f"What is fact {number + 1}?" for number in range(int(listed[1])))
    else:
        text = f"Here is my answer to: {text.splitlines()[0] if text else ''}"
    return [{"content": word} for word in re.findall(r"\S+\s*", text)]


async def _fake(request):
    deltas = fake_deltas(request)
    for delta in deltas:
        await asyncio.sleep(1 / len(deltas))  # An answer takes a second, so that you can kill a worker meanwhile.
        yield delta


async def _real(request):
    import httpx2  # Only a real model needs it.

    url, key = os.environ["MODEL_URL"].rstrip("/") + "/chat/completions", os.environ.get("MODEL_KEY")
    body = {**request, "model": os.environ["MODEL_NAME"], "stream": True}
    async with (
        httpx2.AsyncClient(headers={"Authorization": f"Bearer {key}"} if key else {}, timeout=120) as http,
        http.stream("POST", url, json=body) as response,
    ):
        response.raise_for_status()
        is_complete = False
        async for line in response.aiter_lines():
            if line.startswith("data:") and (data := line.removeprefix("data:").strip()) != "[DONE]":
                for choice in json.loads(data).get("choices", ()):
                    is_complete |= bool(choice.get("finish_reason"))
                    yield choice.get("delta", {})
    if not is_complete:  # The step fails and is tried again, so half an answer is never kept.
        raise ConnectionError("the model's answer ended before it was complete")


def _describe(tool):
    names = [name for name in inspect.signature(tool).parameters if name != "effect_key"]
    parameters = {"type": "object", "properties": {name: {"type": "string"} for name in names}, "required": names}
    function = {"name": tool.__name__, "description": tool.__doc__, "parameters": parameters}
    return {"type": "function", "function": function}
