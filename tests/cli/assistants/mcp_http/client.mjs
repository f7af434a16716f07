// Uses the server through the official TypeScript client, and fails if a result is wrong.
//
//     node client.mjs http URL TOKEN
//     node client.mjs stdio PROGRAM ARGUMENTS...
//
// CONSILIENCE_MCP_TYPESCRIPT names the directory in which npm has installed the client.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(join(process.env.CONSILIENCE_MCP_TYPESCRIPT, "index.js"));
const sdk = (path) => require(`@modelcontextprotocol/sdk/${path}.js`);
const { Client } = sdk("client/index");
const { StdioClientTransport } = sdk("client/stdio");
const { StreamableHTTPClientTransport } = sdk("client/streamableHttp");
const { ResourceUpdatedNotificationSchema } = sdk("types");

const GRAPH = "memory://knowledge-graph";
const [kind, target, ...args] = process.argv.slice(2);
const transport =
  kind === "http"
    ? new StreamableHTTPClientTransport(new URL(target), {
        requestInit: { headers: { Authorization: `Bearer ${args[0]}` } },
      })
    : new StdioClientTransport({ command: target, args, env: process.env });

const client = new Client({ name: "typescript", version: "1" });
const errors = [];
client.onerror = (error) => errors.push(error);
await client.connect(transport);

// After listing the tools, the client validates each result against its output schema.
const { tools } = await client.listTools();
assert(tools.some((tool) => tool.name === "search_nodes"));

async function call(name, input) {
  const result = await client.callTool({ name, arguments: input });
  assert(!result.isError, JSON.stringify(result));
  return result.structuredContent;
}

const entity = { name: "Café", entityType: "place", observations: ["Serves green tea"] };
await call("create_entities", { entities: [entity] });
const { entities } = await call("search_nodes", { query: "tea" });
assert.deepEqual(entities[0].observations, entity.observations);

const { facts } = await call("explain_memories", { names: [entity.name] });
assert.match(facts[0].sources[0], /^typescript@/);

const { contents } = await client.readResource({ uri: GRAPH });
assert.equal(JSON.parse(contents[0].text).entities[0].name, entity.name);

const refused = await client.callTool({ name: "open_nodes", arguments: {} });
assert(refused.isError);

// The server starts watching in the background, so write until it reports a change.
let updated;
client.setNotificationHandler(ResourceUpdatedNotificationSchema, (notification) => {
  updated = notification.params.uri;
});
await client.subscribeResource({ uri: GRAPH });
for (let table = 0; !updated && table < 1000; table++) {
  const observations = [{ entityName: entity.name, contents: [`Has table ${table}`] }];
  await call("add_observations", { observations });
  await sleep(100);
}
assert.equal(updated, GRAPH);
assert.deepEqual(errors, []);

if (kind === "http") await transport.terminateSession();
await client.close();
console.log("passed");
