// A task tracker in one table, written with ElectroDB. test_other_clients.py runs this with ENDPOINT set.
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { DynamoDB, waitUntilTableExists } from "@aws-sdk/client-dynamodb";
import { Entity, Service } from "electrodb";

assert.ok(process.env.ENDPOINT, "ENDPOINT names a running forebay dev");
const client = new DynamoDB({ endpoint: process.env.ENDPOINT });
const table = "electrodb";

const text = { type: "string", required: true };
const model = (entity) => ({ entity, service: "tracker", version: "1" });
const keys = (prefix, pk, sk) => ({ pk: { field: `${prefix}pk`, composite: pk }, sk: { field: `${prefix}sk`, composite: sk } });
const user = new Entity({
  model: model("user"),
  attributes: { login: text, team: text },
  indexes: {
    byTeam: keys("", ["team"], ["login"]),
    byLogin: { index: "gsi1", collection: "workload", ...keys("gsi1", ["login"], []) },
  },
});
const task = new Entity({
  model: model("task"),
  attributes: { project: text, id: text, login: text, due: text, status: { type: ["open", "done"], default: "open" } },
  indexes: {
    byProject: keys("", ["project"], ["id"]),
    byAssignee: { index: "gsi1", collection: "workload", ...keys("gsi1", ["login"], ["status"]) },
    byDue: { index: "lsi1", pk: { field: "pk", composite: ["project"] }, sk: { field: "lsi1sk", composite: ["due"] } },
  },
});
const tracker = new Service({ user, task }, { client, table });

const ids = (tasks) => tasks.map((it) => it.id);

/** Global indexes are eventually consistent. */
async function eventually(read, expected) {
  const deadline = Date.now() + 120_000;
  while (Date.now() < deadline && !isDeepStrictEqual(await read(), expected)) await setTimeout(20);
  assert.deepEqual(await read(), expected);
}

before(async () => {
  const schema = (pk, sk) => [{ AttributeName: pk, KeyType: "HASH" }, { AttributeName: sk, KeyType: "RANGE" }];
  const index = (IndexName, pk) => ({ IndexName, KeySchema: schema(pk, `${IndexName}sk`), Projection: { ProjectionType: "ALL" } });
  await client.createTable({
    TableName: table,
    KeySchema: schema("pk", "sk"),
    AttributeDefinitions: ["pk", "sk", "gsi1pk", "gsi1sk", "lsi1sk"].map((AttributeName) => ({ AttributeName, AttributeType: "S" })),
    GlobalSecondaryIndexes: [index("gsi1", "gsi1pk")],
    LocalSecondaryIndexes: [index("lsi1", "pk")],
    BillingMode: "PAY_PER_REQUEST",
  });
  await waitUntilTableExists({ client, maxWaitTime: 120, minDelay: 1 }, { TableName: table });
  await user.create({ login: "ada", team: "core" }).go();
  for (let n = 1; n <= 6; n++) {
    await task.create({ project: "launch", id: `t${n}`, login: n % 2 ? "ada" : "bob", due: `2030-01-0${7 - n}` }).go();
  }
});
after(() => client.deleteTable({ TableName: table }));

test("a collection joins two entities in a global index, in pages", async () => {
  const workload = async () => {
    const { data } = await tracker.collections.workload({ login: "ada" }).go({ pages: "all", params: { Limit: 1 } });
    return [data.user, ids(data.task).sort()];
  };
  await eventually(workload, [[{ login: "ada", team: "core" }], ["t1", "t3", "t5"]]);
});

test("a patch moves a task in the global index", async () => {
  await task.patch({ project: "launch", id: "t2" }).set({ status: "done" }).go();
  await assert.rejects(task.patch({ project: "launch", id: "absent" }).set({ status: "done" }).go(), /conditional request failed/);
  const bobs = (status) => async () => ids((await task.query.byAssignee({ login: "bob", status }).go()).data).sort();
  await eventually(bobs("done"), ["t2"]);
  await eventually(bobs("open"), ["t4", "t6"]);
});

test("a cursor continues a consistent range query of the local index", async () => {
  const due = task.query.byDue({ project: "launch" }).between({ due: "2030-01-02" }, { due: "2030-01-04" });
  const first = await due.go({ limit: 2, consistent: true });
  const second = await due.go({ cursor: first.cursor, consistent: true });
  assert.deepEqual([ids(first.data), ids(second.data), second.cursor], [["t5", "t4"], ["t3"], null]);
});

test("a transaction adds a user with a task, or neither", async () => {
  const onboard = (login, id) =>
    tracker.transaction
      .write(({ user, task }) => [
        user.create({ login, team: "core" }).commit(),
        task.create({ project: "intro", id, login, due: "2030-02-01" }).commit(),
      ])
      .go();
  assert.equal((await onboard("eve", "i1")).canceled, false);
  const again = await onboard("eve", "i2");
  assert.deepEqual([again.canceled, again.data.map((it) => it.code)], [true, ["ConditionalCheckFailed", "None"]]);
  const { data } = await tracker.transaction
    .get(({ task }) => ["i1", "i2"].map((id) => task.get({ project: "intro", id }).commit()))
    .go();
  assert.deepEqual(data.map((it) => it.item?.login), ["eve", undefined]);
});
