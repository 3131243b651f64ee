// The AWS SDK for JavaScript v3 and its document client. test_other_clients.py runs this with ENDPOINT set.
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { ConditionalCheckFailedException, DynamoDB, ResourceNotFoundException, waitUntilTableExists } from "@aws-sdk/client-dynamodb";
import { DynamoDBDocument, paginateQuery } from "@aws-sdk/lib-dynamodb";

assert.ok(process.env.ENDPOINT, "ENDPOINT names a running forebay dev");
const client = new DynamoDB({ endpoint: process.env.ENDPOINT });
const documents = DynamoDBDocument.from(client);
const TableName = "javascript";

before(async () => {
  await client.createTable({
    TableName,
    KeySchema: [{ AttributeName: "pk", KeyType: "HASH" }, { AttributeName: "sk", KeyType: "RANGE" }],
    AttributeDefinitions: [{ AttributeName: "pk", AttributeType: "S" }, { AttributeName: "sk", AttributeType: "N" }],
    BillingMode: "PAY_PER_REQUEST",
  });
  await waitUntilTableExists({ client, maxWaitTime: 60 }, { TableName });
});
after(() => client.deleteTable({ TableName }));

test("documents round-trip and are updated", async () => {
  const Key = { pk: "document", sk: 1 };
  const Item = { ...Key, list: [1, null, { a: true }], set: new Set(["x"]), bytes: new Uint8Array([0, 255]) };
  await documents.put({ TableName, Item });
  assert.deepEqual((await documents.get({ TableName, Key })).Item, Item);
  const { Attributes } = await documents.update({
    TableName,
    Key,
    UpdateExpression: "SET #list[0] = #list[0] + :two",
    ExpressionAttributeNames: { "#list": "list" },
    ExpressionAttributeValues: { ":two": 2 },
    ReturnValues: "UPDATED_NEW",
  });
  assert.deepEqual(Attributes, { list: [3] });
});

test("the paginator reads a batch back in order", async () => {
  const numbers = [...Array(25).keys()];
  let RequestItems = { [TableName]: numbers.map((sk) => ({ PutRequest: { Item: { pk: "page", sk } } })) };
  while (RequestItems[TableName]) RequestItems = (await documents.batchWrite({ RequestItems })).UnprocessedItems;
  const query = { TableName, KeyConditionExpression: "pk = :pk", ExpressionAttributeValues: { ":pk": "page" } };
  const found = [];
  for await (const page of paginateQuery({ client: documents, pageSize: 7 }, query)) found.push(...page.Items.map((item) => item.sk));
  assert.deepEqual(found, numbers);
});

test("errors have their classes", async () => {
  const Key = { pk: "absent", sk: 0 };
  await assert.rejects(documents.delete({ TableName, Key, ConditionExpression: "attribute_exists(pk)" }), ConditionalCheckFailedException);
  await assert.rejects(documents.get({ TableName: "absent", Key }), ResourceNotFoundException);
  await assert.rejects(documents.get({ TableName, Key: { pk: "a" } }), { name: "ValidationException" });
});
