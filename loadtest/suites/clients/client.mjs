// Calls Score and Pick with grpc-js until it is killed, and prints a line for each call. client.py is its twin.
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { argv } from "node:process";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

// Unlike an import, this finds the packages by NODE_PATH.
const require = createRequire(import.meta.url);
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const PROTO = fileURLToPath(new URL("../../../proto", import.meta.url));
const DEADLINE_MS = 5000;
const PAUSE_MS = 50;

const [scorers, pickers, model, text] = argv.slice(2);
const files = ["kvatlas/v1/scorer.proto", "kvatlas/v1/pick.proto"];
const api = grpc.loadPackageDefinition(loader.loadSync(files, { includeDirs: [PROTO], defaults: true })).kvatlas.v1;

const options = {
  "grpc.service_config": readFileSync(`${PROTO}/service-config.json`, "utf8"),
  "grpc.enable_http_proxy": 0,
};
const scorer = new api.Scorer(scorers, grpc.credentials.createInsecure(), options);
const picker = new api.Picker(pickers, grpc.credentials.createInsecure(), options);
const query = { requestId: "node", model, text };

function report(kind, outcome) {
  console.log(`call ${kind}: ${outcome}`);
}

function unary(client, method, request) {
  return promisify(client[method]).call(client, request, { deadline: Date.now() + DEADLINE_MS });
}

function reusableTokens(answer) {
  return answer.endpoints.reduce((sum, row) => sum + row.reusableTokens, 0);
}

async function repeat(kind, call) {
  for (;;) {
    report(kind, await call().catch((error) => error.message));
    await sleep(PAUSE_MS);
  }
}

repeat("Score", async () => reusableTokens(await unary(scorer, "Score", query)));
repeat("Pick", async () => {
  const { ticket } = await unary(picker, "Pick", { model, text: "Hi" });
  await unary(picker, "Report", { reports: [{ ticket, event: "EVENT_CANCELLED" }] });
  return "ok";
});

const stream = scorer.ScoreStream();
stream.on("error", (error) => report("ScoreStream", error.message));
stream.on("end", () => report("ScoreStream", "ended"));
stream.on("data", async (answer) => {
  report("ScoreStream", reusableTokens(answer));
  await sleep(10 * PAUSE_MS);
  stream.write(query);
});
stream.write(query);
