"""A local server that speaks the protocols of OpenAI (chat completions and responses), Anthropic and Gemini.

The last message of a request says how it is answered. A number is refused with that status. The first request with
"busy" gets a 429, the first with "cut" loses its connection in the stream, and the first with "overloaded" gets an
error event there. The first stream for "short" is closed in good order before its end, and so is that for "short with
usage", whose chunks have the usage so far. "too long" always reaches the token limit within a call of the tool `mail`.
"pay, then FAULT" calls the tool `pay`, and its next streams are always `short`, `empty`, `overloaded` or `failed`.
Everything else is answered with `WORDS`.
"""

import json
import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WORDS = ("Hello", " there")
RETRY_AFTER_S = 1


def _openai():
    head = {"id": "c", "created": 1, "model": "m", "object": "chat.completion.chunk"}
    usage = {"prompt_tokens": 12, "completion_tokens": 2, "total_tokens": 14, "completion_tokens_details": None}
    usage["prompt_tokens_details"] = {"cached_tokens": 8, "audio_tokens": 0}
    choice = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "".join(WORDS)}}
    events = [
        {**head, "choices": [{"index": 0, "delta": {"content": word}, "finish_reason": None}]}
        for word in (None, *WORDS)
    ]
    events[0]["choices"][0]["delta"]["role"] = "assistant"
    events.append({**head, "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
    events.append({**head, "choices": [], "usage": usage})
    whole = {**head, "object": "chat.completion", "choices": [choice], "usage": usage}
    return whole, events, {"error": {"type": "server_error", "message": "Overloaded"}}


def _anthropic():
    usage = {"input_tokens": 12, "output_tokens": 2, "cache_read_input_tokens": None, "service_tier": "standard"}
    head = {"id": "m", "type": "message", "role": "assistant", "model": "m", "content": [], "usage": usage}
    events = [
        {"type": "message_start", "message": head},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": w}} for w in WORDS),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 2}},
        {"type": "message_stop"},
    ]
    whole = {**head, "content": [{"type": "text", "text": "".join(WORDS)}], "stop_reason": "end_turn"}
    return whole, events, {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}


def _responses():
    usage = {"input_tokens": 12, "output_tokens": 2, "total_tokens": 14}
    usage |= {"input_tokens_details": {"cached_tokens": 8}, "output_tokens_details": {"reasoning_tokens": 0}}
    head = {"id": "r", "object": "response", "created_at": 1, "model": "m", "status": "in_progress", "output": []}
    head |= {"parallel_tool_calls": True, "tool_choice": "auto", "tools": []}
    item = {"id": "i", "type": "message", "role": "assistant", "status": "in_progress", "content": []}
    text = {"type": "output_text", "text": "".join(WORDS), "annotations": []}
    done = {**item, "status": "completed", "content": [text]}
    whole = {**head, "status": "completed", "output": [done], "usage": usage}
    place = {"item_id": "i", "output_index": 0, "content_index": 0, "logprobs": []}
    events = [
        {"type": "response.created", "response": head},
        {"type": "response.output_item.added", "output_index": 0, "item": item},
        *({"type": "response.output_text.delta", **place, "delta": word} for word in WORDS),
        {"type": "response.output_item.done", "output_index": 0, "item": done},
        {"type": "response.completed", "response": whole},
    ]
    events = [{**each, "sequence_number": number} for number, each in enumerate(events)]
    return whole, events, {"type": "error", "code": "server_error", "message": "Overloaded"}


def _gemini():
    def reply(text, **end):
        usage = {"promptTokenCount": 12, "candidatesTokenCount": 2, "totalTokenCount": 14}
        candidate = {"content": {"role": "model", "parts": [{"text": text}]}, "index": 0, **end}
        return {"candidates": [candidate], "usageMetadata": usage, "modelVersion": "m", "responseId": "r"}

    events = [*map(reply, WORDS[:-1]), reply(WORDS[-1], finishReason="STOP")]
    return reply("".join(WORDS), finishReason="STOP"), events, {"error": {"code": 503, "message": "Overloaded"}}


def _calling(protocol, tool, arguments, *, is_cut):
    """Return the reply and the events of one of OpenAI's protocols for a tool call."""
    whole, events, _ = protocol()
    if protocol is _openai:
        call = {"index": 0, "id": "call", "type": "function", "function": {"name": tool, "arguments": arguments}}
        message, end = {"role": "assistant", "tool_calls": [call]}, "length" if is_cut else "tool_calls"
        whole["choices"][0] |= {"message": message, "finish_reason": end}
        events[0]["choices"][0]["delta"], events[-2]["choices"][0]["finish_reason"] = message, end
        return whole, [events[0], *events[-2:]]
    item = {"id": "i", "type": "function_call", "call_id": "call", "name": tool, "arguments": arguments}
    whole |= {"output": [item], "status": "incomplete" if is_cut else "completed"}
    delta = {"type": "response.function_call_arguments.delta", "item_id": "i", "output_index": 0, "delta": arguments}
    added, done = {**events[1], "item": {**item, "arguments": ""}}, {**events[-2], "item": item}
    return whole, [events[0], added, delta, done, {**events[-1], "type": f"response.{whole['status']}"}]


# By a part of its path, each protocol but chat completions, with the number of events up to the first word.
_PROTOCOLS = {
    "/messages": (_anthropic, 3),
    "/responses": (_responses, 3),
    "/models": (_gemini, 1),
}


def _last_input(request):
    return (request.get("messages") or request.get("input") or request["contents"])[-1]


def _prompt_of(request):
    last = _last_input(request)
    if last.get("type") == "function_call_output":
        last = request["input"][0]
    content = last.get("content") or last["parts"]
    return content if isinstance(content, str) else content[0]["text"]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = _prompt_of(request)
        self.server.times[prompt].append(time.monotonic())
        fault = prompt if len(self.server.times[prompt]) == 1 else ""
        protocol, to_first_word = next((each for part, each in _PROTOCOLS.items() if part in self.path), (_openai, 2))
        whole, events, overloaded = protocol()
        if prompt == "too long":
            whole, events = _calling(protocol, "mail", '{"order": 12', is_cut=True)
        elif prompt.startswith("pay, then ") and fault:
            whole, events = _calling(protocol, "pay", "{}", is_cut=False)
        elif prompt.startswith("pay, then "):
            failed = {**whole, "status": "failed", "error": {"code": "server_error", "message": "Overloaded"}}
            ends = {"overloaded": [overloaded], "failed": [{"type": "response.failed", "response": failed}]}
            events = [] if prompt.endswith("empty") else events[:to_first_word] + ends.get(prompt.split()[-1], [])
        if prompt.isdigit() or fault == "busy":
            self._send(int(prompt) if prompt.isdigit() else 429, json.dumps({"error": {"message": "Refused"}}))
        elif request.get("stream") or ":stream" in self.path:
            first_word = events[:to_first_word]
            counted = [{**each, "usage": whole["usage"]} for each in first_word] if protocol is _openai else first_word
            broken = {"cut": events[:3], "short": first_word, "overloaded": [*events[:3], overloaded]}
            events = counted if fault == "short with usage" else broken.get(fault, events)
            self.server.requests.append(request)
            lines = [f"event: {e.get('type')}\n" * ("type" in e) + f"data: {json.dumps(e)}\n\n" for e in events]
            self._send(200, "".join(lines), "text/event-stream", missing_bytes=fault == "cut")
        else:
            self._send(200, json.dumps(whole))

    def _send(self, status, text, kind="application/json", missing_bytes=0):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text) + missing_bytes))
        if status == 429:
            self.send_header("Retry-After", str(RETRY_AFTER_S))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@contextmanager
def model_server():
    """Yield the server. `times` has the arrivals of each prompt, and `requests` the bodies of those for streams.

    `environment` directs the SDKs of OpenAI and Anthropic to its `url`.
    """
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.times, server.url = defaultdict(list), f"http://127.0.0.1:{server.server_port}"
        server.requests = []
        server.environment = {
            "OPENAI_BASE_URL": f"{server.url}/v1",
            "ANTHROPIC_BASE_URL": server.url,
            **dict.fromkeys(["OPENAI_API_KEY", "ANTHROPIC_API_KEY"], "none"),
            **dict.fromkeys(["NO_PROXY", "no_proxy"], "127.0.0.1"),
        }
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
