"""Transactions through boto3."""

import random
from concurrent.futures import ThreadPoolExecutor

import boto3
from boto3.dynamodb.conditions import Key
from botocore.exceptions import ClientError
from support import Case, definition, eventually, pages, values
from test_indexes import attributes, index

CANCELED = "TransactionCanceledException"
HOME_TABLE = "forebay.transactions.6d1c9a4be07f3258"


def key(name):
    return {"pk": {"S": name}}


def put(table, name, **more):
    return {"Put": {"TableName": table.name, "Item": key(name) | more}}


def get(table, name, **more):
    return {"Get": {"TableName": table.name, "Key": key(name), **more}}


def add(table, name, amount, **more):
    update = {"UpdateExpression": "ADD n :n", "ExpressionAttributeValues": {":n": {"N": str(amount)}}}
    return {"Update": {"TableName": table.name, "Key": key(name), **update, **more}}


def exists(table, name):
    return {"ConditionCheck": {"TableName": table.name, "Key": key(name), "ConditionExpression": "attribute_exists(pk)"}}


def codes(response):
    return [reason["Code"] for reason in response["CancellationReasons"]]


class Transactions(Case):
    def write(self, *items, **more):
        return self.client.transact_write_items(TransactItems=items, **more)

    def read(self, *items):
        return [it.get("Item") for it in self.client.transact_get_items(TransactItems=items)["Responses"]]

    def test_all_four_actions_commit_together_across_tables_or_not_at_all(self):
        orders, stock = self.create(), self.create()
        self.write(put(orders, "cart"), put(orders, "customer"), add(stock, "pen", 5))
        enough = {"ConditionExpression": "n > :n", "ReturnValuesOnConditionCheckFailure": "ALL_OLD"}
        delete = {"Delete": {"TableName": orders.name, "Key": key("cart")}}
        gets = [get(orders, "order"), get(orders, "cart"), get(stock, "pen", ProjectionExpression="n")]

        items = [put(orders, "order"), delete, add(stock, "pen", 9, **enough), exists(orders, "stranger")]
        failed = self.fails(CANCELED, "[None, None, Cond", self.client.transact_write_items, TransactItems=items)
        self.assertEqual(codes(failed), ["None", "None", "ConditionalCheckFailed", "ConditionalCheckFailed"])
        self.assertEqual(failed["CancellationReasons"][2]["Item"], key("pen") | {"n": {"N": "5"}})
        self.assertEqual(self.read(*gets), [None, key("cart"), {"n": {"N": "5"}}])

        items[2:] = [add(stock, "pen", -2, **enough), exists(orders, "customer")]
        self.write(*items)
        self.assertEqual(self.read(*gets), [key("order"), None, {"n": {"N": "3"}}])

    def test_a_token_makes_a_transaction_happen_once(self):
        first, second = self.create(), self.create()
        for token, other in [("one table", first), ("two tables", second)]:
            items, more = [add(first, token, 1), add(other, f"{token}, too", 1)], {"ClientRequestToken": token, "ReturnConsumedCapacity": "TOTAL"}
            self.write(*items, **more)
            consumed = self.write(*items, **more)["ConsumedCapacity"]
            self.assertEqual(sum(entry["ReadCapacityUnits"] for entry in consumed), 4)
            self.assertEqual([it["n"] for it in self.read(get(first, token), get(other, f"{token}, too"))], [{"N": "1"}] * 2)
            items[1] = add(other, f"{token}, too", 2)
            self.fails("IdempotentParameterMismatchException", "token", self.client.transact_write_items, TransactItems=items, **more)

    def test_a_token_does_not_commit_again_with_another_first_item_or_table(self):
        table, other = self.create(), self.create()
        write = lambda *items: self.write(*items, ClientRequestToken="fresh ids")
        self.fails(CANCELED, "", lambda: write(exists(table, "absent")))
        write(put(table, "first"), add(table, "counter", 1))
        for items in [[put(table, "second"), add(table, "counter", 1)], [put(other, "a")], [put(other, "a"), add(table, "counter", 1)]]:
            self.fails("IdempotentParameterMismatchException", "token", lambda: write(*items))
        self.assertEqual(self.read(get(table, "counter"), get(other, "a")), [key("counter") | {"n": {"N": "1"}}, None])

    def test_the_limits_are_100_items_and_4_mb(self):
        table, names = self.create(), [str(n) for n in range(100)]
        self.write(*(put(table, name, text={"S": "x" * 41_000}) for name in names))
        response = self.client.transact_get_items(TransactItems=[get(table, it) for it in names], ReturnConsumedCapacity="TOTAL")
        self.assertEqual([it["Item"]["pk"]["S"] for it in response["Responses"]], names)
        self.assertEqual(response["ConsumedCapacity"][0]["CapacityUnits"], 100 * 2 * 11)
        table.put_item(Item={"pk": "0", "text": "x" * 300_000})
        self.fails("ValidationException", "4 MB", self.client.transact_get_items, TransactItems=[get(table, it) for it in names])
        self.fails("ValidationException", "4 MB", self.client.transact_write_items, TransactItems=[add(table, it, 1) for it in names])

    def test_partiql_statements_commit_together(self):
        first, second = (f'"{self.create().name}"' for _ in range(2))
        run = lambda *texts: self.client.execute_transaction(TransactStatements=[{"Statement": it} for it in texts])
        insert = f"INSERT INTO {first} VALUE {{'pk': 'a', 'n': 1}}"
        run(insert, f"INSERT INTO {second} VALUE {{'pk': 'a', 'n': 2}}")
        update = f"UPDATE {second} SET n = n + 1 WHERE pk = 'a'"
        self.assertEqual(codes(self.fails(CANCELED, "", lambda: run(update, insert))), ["None", "DuplicateItem"])
        check = f"EXISTS(SELECT * FROM {first} WHERE pk = 'a' AND n = %d)"
        self.fails(CANCELED, "[None, ConditionalCheckFailed]", lambda: run(update, check % 2))
        run(update, check % 1)
        found = run(f"SELECT n FROM {second} WHERE pk = 'a'", f"SELECT * FROM {first} WHERE pk = 'b'")["Responses"]
        self.assertEqual(found, [{"Item": {"n": {"N": "3"}}}, {}])

    def test_indexes_and_streams_get_only_committed_writes(self):
        stream = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}
        indexes = {"AttributeDefinitions": attributes("pk", "color"), "GlobalSecondaryIndexes": [index("by-color", ["color"])]}
        table, other, red = self.create(StreamSpecification=stream, **indexes), self.create(), {"S": "red"}
        streams = boto3.client("dynamodbstreams", endpoint_url=self.dev.url)
        self.addCleanup(streams.close)
        arn = {"StreamArn": table.latest_stream_arn}
        shards = lambda: streams.describe_stream(**arn)["StreamDescription"]["Shards"]
        eventually(shards)

        def streamed():
            starts = [streams.get_shard_iterator(**arn, ShardId=it["ShardId"], ShardIteratorType="TRIM_HORIZON") for it in shards()]
            records = [record for it in starts for record in streams.get_records(ShardIterator=it["ShardIterator"])["Records"]]
            return sorted(record["dynamodb"]["Keys"]["pk"]["S"] for record in records)

        number = {"UpdateExpression": "SET color = :n"}
        for spoiler, code in [(exists(other, "absent"), "ConditionalCheckFailed"), (add(table, "z", 1, **number), "ValidationError")]:
            self.fails(CANCELED, f"[None, {code}]", self.client.transact_write_items, TransactItems=[put(table, "y", color=red), spoiler])
        self.write(*(put(table, name, color=red) for name in "abcdef"), put(other, "a"))
        self.write(exists(table, "a"), put(table, "g", color=red))
        query = {"IndexName": "by-color", "KeyConditionExpression": Key("color").eq("red")}
        eventually(lambda: sorted(values(pages(table.query, **query), "pk")) == streamed() == list("abcdefg"))

    def test_collection_metrics_name_each_written_collection_once(self):
        local = {"AttributeDefinitions": attributes("pk", "sk", "color"), "LocalSecondaryIndexes": [index("by-color", ["pk", "color"])]}
        table = self.create("N", **local)
        response = self.write(*(put(table, name, sk={"N": str(n)}) for n, name in enumerate("aab")), ReturnItemCollectionMetrics="SIZE")
        self.assertEqual([it["ItemCollectionKey"] for it in response["ItemCollectionMetrics"][table.name]], [key("a"), key("b")])

    def test_a_table_that_is_created_again_is_found_and_the_home_table_is_hidden(self):
        table, other = self.create(), self.create()
        self.write(put(table, "a"), put(other, "a"))
        table.delete()
        table.wait_until_not_exists(WaiterConfig={"Delay": 1, "MaxAttempts": 120})
        self.fails("ResourceNotFoundException", "", lambda: self.write(put(other, "b"), put(table, "b")))
        self.client.create_table(**definition(table.name))
        self.write(put(table, "d"))
        self.write(put(table, "c"), put(other, "c"))
        self.assertEqual(self.read(get(table, "a"), get(other, "b"), get(table, "c")), [None, None, key("c")])
        names = [name for page in self.client.get_paginator("list_tables").paginate() for name in page["TableNames"]]
        self.assertNotIn(HOME_TABLE, names)
        self.fails("ValidationException", "internal table", self.client.scan, TableName=HOME_TABLE)

    def test_concurrent_transfers_keep_their_sum(self):
        accounts = [(table, name) for table in [self.create(), self.create()] for name in "abcd"]
        self.write(*(add(*account, 100) for account in accounts))
        balances = lambda: [int(item["n"]["N"]) for item in self.read(*(get(*account) for account in accounts))]

        def despite_conflicts(call):
            for _ in range(1000):
                try:
                    return call()
                except ClientError as error:
                    if error.response["Error"]["Code"] != "TransactionConflictException":
                        self.assertEqual(error.response["Error"]["Code"], CANCELED, error)
                        self.assertEqual(set(codes(error.response)) - {"None"}, {"TransactionConflict"})
            self.fail("every try met a conflict")

        def work(seed):
            dice, moved = random.Random(seed), [0] * len(accounts)
            for _ in range(25):
                (source, target), amount = dice.sample(range(len(accounts)), 2), dice.randint(1, 9)
                despite_conflicts(lambda: self.write(add(*accounts[source], -amount), add(*accounts[target], amount)))
                moved[source] -= amount
                moved[target] += amount
                despite_conflicts(lambda: self.client.update_item(**add(*accounts[source], 0)["Update"]))
                self.assertEqual(sum(despite_conflicts(balances)), 800)
            return moved

        with ThreadPoolExecutor() as pool:
            moved = list(pool.map(work, range(4)))
        self.assertEqual(balances(), [100 + sum(amounts) for amounts in zip(*moved)])
