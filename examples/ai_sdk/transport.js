// A ChatTransport of the Vercel AI SDK for one agent. It calls only Tallystick's HTTP API, so the policy applies.
export class TallystickTransport {
  resumeStreamIsReplay = true;

  constructor(api, agent) {
    this.listing = `${api}/runs?workflow=turn&agent=${encodeURIComponent(agent)}`;
    this.agent = `${api}/agents/${encodeURIComponent(agent)}`;
  }

  get run() {
    return `${this.agent}/runs/${encodeURIComponent(this.turn)}`;
  }

  // Returns the stored messages. The reply of the first open turn, or of a failed last one, is left to `reconnectToStream`.
  async load() {
    const { items } = await call(this.listing);
    const current = items.findLast(({ ended }) => !ended) ?? items[0];
    const { state } = await call(`${this.agent}/state`, undefined, ["AGENT_NOT_FOUND"]);
    const messages = state?.messages ?? [];
    if (current && (!current.ended || current.status === "failed")) {
      this.turn = current.id;
      if (state?.turn === current.id) messages.length = messages.findLastIndex(({ role }) => role === "user") + 1;
      else {
        const given = (await call(this.run)).arguments;
        messages.push({ role: "user", content: given?.args[0] ?? given?.kwargs.text });
      }
    }
    return messages
      .filter(({ role, content }) => role !== "tool" && content)
      .map(({ role, content }, at) => ({ id: `stored-${at}`, role, parts: [{ type: "text", text: content }] }));
  }

  async sendMessages({ trigger, messages, messageId }) {
    const { id, role, parts, metadata } = messages.at(-1);
    if (trigger !== "submit-message" || (role === "user" && messageId)) throw new Error("A stored turn can't be changed.");
    if (role === "user") {
      const text = parts.map((part) => part.text ?? "").join("");
      await call(`${this.agent}/runs`, { workflow: "turn", id, args: [text], if_busy: "interrupt" });
      this.turn = id;
      return this.follow(0, []);
    }
    const outcomes = [];
    for (const { toolCallId, approval } of parts.filter(({ state }) => state === "approval-responded")) {
      const [question, tag] = JSON.parse(approval.id);
      const url = `${this.agent}/questions/${encodeURIComponent(question)}/answer`;
      const { reason } = await call(url, { value: approval.approved, tag }, ["QUESTION_ANSWERED", "QUESTION_NOT_FOUND"]);
      if (reason) outcomes.push({ type: "tool-output-error", toolCallId, errorText: "This was no longer open." });
      else if (approval.approved) outcomes.push({ type: "tool-output-available", toolCallId, output: "Confirmed." });
      else outcomes.push({ type: "tool-output-denied", toolCallId });
    }
    return this.follow(metadata.after, outcomes);
  }

  async reconnectToStream() {
    return this.turn ? this.follow(0, []) : null;
  }

  cancel() {
    return call(`${this.run}/cancel`, {});
  }

  // Converts the turn's events after a seq. The SDK expects a stream to end when it asks for an approval.
  follow(after, outcomes) {
    const run = this.run, texts = new Set();  // The steps whose text has begun.
    let source, isClosed;
    const cancel = () => ((isClosed = true), source.close());
    const start = (stream) => {
      const put = (chunk) => stream.enqueue(chunk);
      const endText = (id) => texts.delete(id) && put({ type: "text-end", id });
      const finish = (chunk = { type: "finish", messageMetadata: { after } }) => {
        texts.forEach(endText);
        put(chunk);
        cancel();
        stream.close();
      };
      const handlers = {
        value({ step, value }) {
          if (step) endText("");  // The workflow's later text follows this step's.
          if (!texts.has(step)) put({ type: "text-start", id: step, providerMetadata: { tallystick: { step } } });
          texts.add(step);
          put({ type: "text-delta", id: step, delta: value });
        },
        reset({ step }) {
          endText(step);
          put({ type: "data-reset", data: step });
        },
        questions({ items }) {
          for (const { id, tag, value } of items) {  // A later question may have the same id, but has another tag.
            put({ type: "tool-input-available", toolCallId: tag, toolName: "confirm", input: value });
            put({ type: "tool-approval-request", toolCallId: tag, approvalId: JSON.stringify([id, tag]) });
          }
          if (items.length) finish();
        },
        failure: () => finish({ type: "error", errorText: "Something went wrong, so there is no reply." }),
        end: () => finish(),
      };
      const connect = () => {
        if (isClosed) return;
        source = new EventSource(`${run}/output?include=status&include=questions&after=${after}`);
        for (const [name, handle] of Object.entries(handlers)) {
          source.addEventListener(name, ({ data }) => {
            const event = JSON.parse(data);
            after = event.seq ?? after;
            handle(event);
          });
        }
        source.onerror = async () => {
          if (source.readyState !== EventSource.CLOSED) return;  // The browser connects again by itself.
          const response = await fetch(source.url).catch(() => null);  // EventSource doesn't tell the status.
          response?.body?.cancel();
          if (isClosed || ![401, 403, 404, 410].includes(response?.status)) setTimeout(connect, 1000);
          else finish({ type: "error", errorText: "The reply is not available." });
        };
      };
      [{ type: "start", messageId: `reply-${this.turn}` }, ...outcomes].forEach(put);
      connect();
    };
    return new ReadableStream({ start, cancel });
  }
}

// The SDK can't take text back, so this leaves out the text of a step that was attempted again.
export function shownParts({ parts }) {
  const resetAt = (step) => parts.findLastIndex(({ type, data }) => type === "data-reset" && data === step);
  return parts.filter((part, at) => resetAt(part.providerMetadata?.tallystick?.step) < at);
}

// All of these requests are safe to repeat, so each is tried for half a minute while the server restarts.
async function call(url, body, expectedReasons = []) {
  const post = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  let response;
  for (let attempt = 0; attempt < 30 && (!response || response.status > 500); attempt++) {
    if (attempt) await new Promise((resolve) => setTimeout(resolve, 1000));
    response = await fetch(url, body && post).catch(() => null);
  }
  if (!response) throw new Error("The server can't be reached.");
  const answer = await response.json().catch(() => ({ detail: `The server answered with ${response.status}.` }));
  if (!response.ok && !expectedReasons.includes(answer.reason)) throw new Error(answer.detail);
  return answer;
}
