"""A local server that speaks the protocols of OpenAI's chat completions and of Anthropic's messages.

The last message of a request says how it is answered. A number is refused with that status. The first request with
"busy" gets a 429, the first with "cut" loses its connection in the stream, and the first with "overloaded" gets an
error event there. The first stream for "short" is closed in good order before its end, and so is that for "short with
usage", whose chunks have the usage so far. Everything else is answered with `WORDS`.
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
    events = [{**head, "choices": [{"index": 0, "delta": {"content": word}}]} for word in (None, *WORDS)]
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


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = request["messages"][-1]["content"]
        prompt = prompt if isinstance(prompt, str) else prompt[0]["text"]
        self.server.times[prompt].append(time.monotonic())
        fault = prompt if len(self.server.times[prompt]) == 1 else ""
        is_anthropic = "/messages" in self.path
        whole, events, overloaded = _anthropic() if is_anthropic else _openai()
        if prompt.isdigit() or fault == "busy":
            self._send(int(prompt) if prompt.isdigit() else 429, json.dumps({"error": {"message": "Refused"}}))
        elif request.get("stream"):
            first_word = events[: 3 if is_anthropic else 2]
            counted = [{**each, "usage": whole["usage"]} for each in first_word] if not is_anthropic else first_word
            broken = {"cut": events[:3], "short": first_word, "overloaded": [*events[:3], overloaded]}
            events = counted if fault == "short with usage" else broken.get(fault, events)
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
    """Yield the server. `times` has the arrivals of each prompt, and `environment` directs both SDKs to its `url`."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.times, server.url = defaultdict(list), f"http://127.0.0.1:{server.server_port}"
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
