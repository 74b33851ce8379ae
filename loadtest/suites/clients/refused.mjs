// Makes as many Score calls as each line of input says, and prints how many have failed. refused.py is its twin.
import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { argv, stdin } from "node:process";
import { createInterface } from "node:readline";

const grpc = createRequire(import.meta.url)("@grpc/grpc-js");
const client = new grpc.Client(argv[2], grpc.credentials.createInsecure(), {
  "grpc.service_config": readFileSync(new URL("../../../proto/service-config.json", import.meta.url), "utf8"),
  "grpc.enable_http_proxy": 0,
});

function scoreError() {
  const options = { deadline: Date.now() + 5000 };
  return new Promise((resolve) => {
    client.makeUnaryRequest("/kvatlas.v1.Scorer/Score", Buffer.from, Buffer.from, "", options, resolve);
  });
}

for await (const line of createInterface({ input: stdin })) {
  let failures = 0;
  for (let call = 0; call < Number(line); call += 1) {
    if (await scoreError()) failures += 1;
  }
  console.log(String(failures));
}
