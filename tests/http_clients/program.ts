// A backend whose types are generated from the OpenAPI document.
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

declare const process: { argv: string[] };
const [baseUrl, secret] = process.argv.slice(2);
const api = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${secret}` } });
const agent = "typescript/1";

const started = await api.POST("/v1/agents/{agent}/runs", {
  params: { path: { agent } },
  body: { workflow: "greet", args: ["Tess"], kwargs: { ask: true } },
});
const path = { agent, run: started.data!.id };
let question;
while (!question) {
  await api.GET("/v1/agents/{agent}/runs/{run}", { params: { path, query: { wait_s: 0.1 } } });
  question = (await api.GET("/v1/questions", { params: { query: { agent } } })).data!.items[0];
}
await api.POST("/v1/agents/{agent}/questions/{question}/answer", {
  params: { path: { agent, question: question.id } },
  body: { value: true },
});
const ended = await api.GET("/v1/agents/{agent}/runs/{run}", { params: { path, query: { wait_s: 60 } } });
const refused = await api.POST("/v1/agents/{agent}/log", {
  params: { path: { agent }, header: { "if-match": '"0"' } },
  body: { operations: [{ kind: "set", path: "/n", value: 1 }] },
});
// The name of an event decides the type of its data.
export const idsIn = (each: components["schemas"]["RunEvent"]): string[] =>
  each.event === "questions" ? each.data.items.map(({ id }) => id) : [];
// @ts-expect-error The types know the statuses.
const wrong = ended.data!.status === "finished";
console.log(JSON.stringify([question.value, ended.data!.result, refused.error!.reason, wrong]));
