import { useChat } from "@ai-sdk/react";
import { lastAssistantMessageIsCompleteWithApprovalResponses as sendAutomaticallyWhen } from "ai";
import { createRoot } from "react-dom/client";
import { shownParts, TallystickTransport } from "./transport.js";

function Chat({ transport, messages }) {
  const chat = useChat({ transport, messages, sendAutomaticallyWhen, resume: true });
  const isBusy = chat.status === "submitted" || chat.status === "streaming";

  function show(message, part, key) {
    if (part.type === "text") return <p key={key} className={message.role}>{part.text}</p>;
    if (part.type !== "tool-confirm") return null;
    const answer = (approved) => () => chat.addToolApprovalResponse({ id: part.approval.id, approved });
    const isOpen = part.state === "approval-requested" && message === chat.messages.at(-1);
    return (
      <p key={key} className={isOpen ? "question" : "tool"}>
        {part.input} {part.state === "output-denied" ? "Declined." : part.output ?? part.errorText}
        {isOpen && <><button onClick={answer(true)}>Yes</button><button onClick={answer(false)}>No</button></>}
      </p>
    );
  }

  function send(event) {
    event.preventDefault();
    chat.sendMessage({ text: event.target.text.value });
    event.target.reset();
  }

  return (
    <>
      {chat.messages.map((each) => <div key={each.id}>{shownParts(each).map((part, at) => show(each, part, at))}</div>)}
      <p id="problem" role="alert">{chat.error?.message}</p>
      <form onSubmit={send}>
        <input name="text" aria-label="Message" placeholder="Please refund 17." required autoFocus />
        <button disabled={isBusy}>Send</button>
        <button type="button" disabled={!isBusy} onClick={() => transport.cancel()}>Stop</button>
      </form>
    </>
  );
}

const main = document.querySelector("main"), root = createRoot(main);
const agent = main.dataset.prefix + (new URLSearchParams(location.search).get("chat") ?? "1");
const transport = new TallystickTransport("store/v1", agent);
transport.load().then(
  (messages) => root.render(<Chat transport={transport} messages={messages} />),
  (error) => root.render(<p id="problem" role="alert">{error.message}</p>),
);
