// The JavaScript half of test_retries.py: writes until its input ends, and prints the counter's value after each round.
import assert from "node:assert/strict";
import { DynamoDB } from "@aws-sdk/client-dynamodb";

const [endpoint, TableName, writers] = process.argv.slice(2);
assert.ok(endpoint, "the first argument names a router");
const client = new DynamoDB({ endpoint });
let isStopping = false;
process.stdin.on("end", () => (isStopping = true)).resume();

async function write() {
  while (!isStopping) {
    const { Attributes } = await client.updateItem({
      TableName,
      Key: { pk: { S: "counter" } },
      UpdateExpression: "ADD n :one",
      ExpressionAttributeValues: { ":one": { N: "1" } },
      ReturnValues: "UPDATED_NEW",
    });
    const [Item, ...rest] = ["a", "b", "c"].map((name) => ({ pk: { S: `${name}-${Attributes.n.N}` } }));
    await client.putItem({ TableName, Item, ConditionExpression: "attribute_not_exists(pk)" });
    let RequestItems = { [TableName]: rest.map((Item) => ({ PutRequest: { Item } })) };
    while (RequestItems[TableName]) {
      RequestItems = (await client.batchWriteItem({ RequestItems })).UnprocessedItems;
    }
    console.log(Attributes.n.N);
  }
}

await Promise.all(Array.from({ length: Number(writers) }, write));
client.destroy();
