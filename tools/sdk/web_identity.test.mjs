// The JavaScript half of test_policies.py: for each line of input, reads an item and prints the session's key id.
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { DynamoDB } from "@aws-sdk/client-dynamodb";

assert.ok(process.env.AWS_ENDPOINT_URL_STS, "the environment names a router");
const client = new DynamoDB({ maxAttempts: 10 });
for await (const line of createInterface({ input: process.stdin })) {
  const { Item } = await client.getItem(JSON.parse(line));
  console.log(JSON.stringify([(await client.config.credentials()).accessKeyId, Item]));
}
