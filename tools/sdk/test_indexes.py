"""Global and local secondary indexes through boto3."""

import json
import pathlib

from boto3.dynamodb.conditions import Attr, Key
from support import Case, eventually, forebay, pages, values

TYPES = {"pk": "S", "sk": "N", "color": "S", "weight": "N"}
RED = Key("color").eq("red")


def index(name, keys, projection="ALL", **more):
    schema = [{"AttributeName": key, "KeyType": role} for key, role in zip(keys, ["HASH", "RANGE"])]
    return {"IndexName": name, "KeySchema": schema, "Projection": {"ProjectionType": projection, **more}}


def attributes(*names):
    return [{"AttributeName": name, "AttributeType": TYPES[name]} for name in names]


def count(table, name):
    return sum(page["Count"] for page in pages(table.scan, IndexName=name, Select="COUNT"))


class GlobalIndexes(Case):
    def indexed(self, *indexes):
        return self.create("N", AttributeDefinitions=attributes(*TYPES), GlobalSecondaryIndexes=list(indexes))

    def test_an_index_is_sparse_and_follows_updates_and_deletes(self):
        table = self.indexed(index("by-color", ["color", "weight"]))
        red = lambda: values([table.query(IndexName="by-color", KeyConditionExpression=RED)], "sk")
        for sk, more in enumerate([{"weight": 10}, {"weight": -1}, {"weight": 9}, {}]):
            table.put_item(Item={"pk": "a", "sk": sk, "color": "red", **more})
        eventually(lambda: red() == [1, 2, 0])
        table.update_item(Key={"pk": "a", "sk": 0}, AttributeUpdates={"weight": {"Value": -5}})
        table.update_item(Key={"pk": "a", "sk": 1}, AttributeUpdates={"color": {"Value": "blue"}})
        table.delete_item(Key={"pk": "a", "sk": 2})
        table.update_item(Key={"pk": "a", "sk": 3}, AttributeUpdates={"weight": {"Value": 0}})
        eventually(lambda: red() == [0, 3] and count(table, "by-color") == 3)

    def test_a_transaction_costs_its_table_twice_and_an_index_once(self):
        table = self.indexed(index("by-color", ["color", "weight"]))
        item = lambda pk, color: {"pk": pk, "sk": 1, "color": color, "weight": 1}
        for pk in ["a", "checked"]:
            table.put_item(Item=item(pk, "red"))
        check = {"TableName": table.name, "Key": {"pk": "checked", "sk": 1}, "ConditionExpression": "attribute_exists(pk)"}
        actions = [{"Put": {"TableName": table.name, "Item": item(pk, "blue")}} for pk in "abcd"] + [{"ConditionCheck": check}]
        [found] = table.meta.client.transact_write_items(TransactItems=actions, ReturnConsumedCapacity="INDEXES")["ConsumedCapacity"]
        parts = [found, found["Table"], found["GlobalSecondaryIndexes"]["by-color"]]
        self.assertEqual([it["WriteCapacityUnits"] for it in parts], [15, 10, 5])

    def test_pages_are_exact_among_equal_index_keys(self):
        table = self.indexed(index("by-color", ["color", "weight"]))
        with table.batch_writer() as batch:
            for n in range(20):
                batch.put_item(Item={"pk": f"p{n}", "sk": n, "color": "red", "weight": n // 5, "odd": n % 2})
        eventually(lambda: count(table, "by-color") == 20)
        query = {"IndexName": "by-color", "KeyConditionExpression": RED & Key("weight").between(1, 2)}
        order = values([table.query(**query)], "sk")
        self.assertEqual((sorted(order), [sk // 5 for sk in order]), (list(range(5, 15)), [1] * 5 + [2] * 5))
        found = pages(table.query, **query, Limit=3)
        self.assertEqual((values(found, "sk"), [page["Count"] for page in found]), (order, [3, 3, 3, 1]))
        self.assertEqual(found[0]["LastEvaluatedKey"], {name: found[0]["Items"][-1][name] for name in TYPES})
        self.assertEqual(values(pages(table.query, **query, Limit=3, ScanIndexForward=False), "sk"), order[::-1])
        odd = pages(table.query, **query, Limit=1, FilterExpression=Attr("odd").eq(1), ProjectionExpression="sk")
        self.assertEqual(values(odd, "sk"), [sk for sk in order if sk % 2])
        scans = [pages(table.scan, IndexName="by-color", Limit=7, Segment=n, TotalSegments=2) for n in range(2)]
        self.assertEqual(sorted(values(scans[0] + scans[1], "sk")), list(range(20)))

    def test_an_index_returns_its_projection(self):
        include = index("include", ["color"], "INCLUDE", NonKeyAttributes=["note"])
        table = self.indexed(index("keys", ["color"], "KEYS_ONLY"), include, index("all", ["color", "weight"]))
        item = {"pk": "a", "sk": 1, "color": "red", "note": "n", "weight": 2, "other": True}
        table.put_item(Item=item)
        for name, size in [("keys", 3), ("include", 4), ("all", 6)]:
            eventually(lambda: count(table, name))
            self.assertEqual(table.query(IndexName=name, KeyConditionExpression=RED)["Items"], [dict(list(item.items())[:size])])
        query = {"IndexName": "keys", "KeyConditionExpression": RED}
        self.fails("ValidationException", "ALL_ATTRIBUTES", table.query, **query, Select="ALL_ATTRIBUTES")
        self.fails("ValidationException", "Consistent reads are not supported", table.query, **query, ConsistentRead=True)
        self.fails("ValidationException", "Type mismatch for Index Key", table.put_item, Item={**item, "color": 1})
        self.fails("ValidationException", "empty string", table.put_item, Item={**item, "color": ""})

    def test_a_batch_with_an_invalid_index_key_writes_nothing(self):
        table = self.indexed(index("by-color", ["color", "weight"]))
        for color, words in [(1, "Type mismatch"), ("", "empty string"), ("x" * 2049, "Size limit exceeded")]:
            puts = [{"PutRequest": {"Item": {"pk": f"p{n}", "sk": n, "color": color if n == 9 else "red"}}} for n in range(10)]
            self.fails("ValidationException", words, table.meta.client.batch_write_item, RequestItems={table.name: puts})
        self.assertEqual(table.scan(ConsistentRead=True)["Count"], 0)

    def test_a_write_reports_the_units_of_each_index_that_it_changes(self):
        table = self.indexed(index("keys", ["color"], "KEYS_ONLY"), index("all", ["weight"]))
        key, report = {"pk": "a", "sk": 1}, {"ReturnConsumedCapacity": "INDEXES"}
        update = lambda name, value, **more: table.update_item(Key=key, AttributeUpdates={name: {"Value": value}}, **report, **more)

        def units(response):
            consumed = response["ConsumedCapacity"]
            indexes = consumed.get("GlobalSecondaryIndexes", {})
            return consumed["CapacityUnits"], {name: entry["CapacityUnits"] for name, entry in indexes.items()}

        self.assertEqual(units(table.put_item(Item=key, **report)), (1, {}))
        item = {**key, "color": "red", "weight": 1, "note": "x" * 1500}
        self.assertEqual(units(table.put_item(Item=item, **report)), (5, {"keys": 1, "all": 2}))
        self.assertEqual(units(table.put_item(Item=item, **report)), (2, {}))
        self.assertEqual(units(update("note", "short")), (4, {"all": 2}))
        moved = update("color", "blue", ReturnValues="UPDATED_OLD")
        self.assertEqual((units(moved), moved["Attributes"]), ((4, {"keys": 2, "all": 1}), {"color": "red"}))
        statement = f"UPDATE \"{table.name}\" SET note = 'other' WHERE pk = 'a' AND sk = 1"
        self.assertEqual(units(self.client.execute_statement(Statement=statement, **report)), (2, {"all": 1}))
        self.assertEqual(units(table.delete_item(Key=key, ReturnConsumedCapacity="TOTAL")), (3, {}))

    def test_an_index_is_backfilled_during_writes_and_can_be_dropped(self):
        table = self.create("N")
        with table.batch_writer() as batch:
            for n in range(200):
                # The backfill skips a key of the wrong type.
                batch.put_item(Item={"pk": f"p{n}", "sk": n, "color": "red" if n else 7})
        split = forebay("admin", "split", "--node", self.dev.node, "--table", table.name, "--at", "p1")
        self.assertEqual(split.returncode, 0, split.stderr)
        table.update(AttributeDefinitions=attributes("color", "sk"), GlobalSecondaryIndexUpdates=[{"Create": index("late", ["color", "sk"])}])
        for n in range(150, 200):
            table.delete_item(Key={"pk": f"p{n}", "sk": n})
        indexes = lambda: self.client.describe_table(TableName=table.name)["Table"].get("GlobalSecondaryIndexes")
        eventually(lambda: indexes()[0]["IndexStatus"] == "ACTIVE")
        query = {"IndexName": "late", "KeyConditionExpression": RED}
        eventually(lambda: values(pages(table.query, **query), "sk") == list(range(1, 150)))
        table.update(GlobalSecondaryIndexUpdates=[{"Delete": {"IndexName": "late"}}])
        eventually(lambda: not indexes())
        self.assertFalse([name for name in self.client.list_tables()["TableNames"] if name.startswith("forebay.")])


class LocalIndexes(Case):
    def test_a_consistent_read_sees_every_write_and_fetches_unprojected_attributes(self):
        local = [index("by-weight", ["pk", "weight"], "KEYS_ONLY")]
        table = self.create("N", AttributeDefinitions=attributes("pk", "sk", "weight"), LocalSecondaryIndexes=local)
        query = {"IndexName": "by-weight", "KeyConditionExpression": Key("pk").eq("a"), "ConsistentRead": True}
        for n in range(10):
            table.put_item(Item={"pk": "a", "sk": n, "weight": -n, "note": f"n{n}"})
            self.assertEqual(table.query(**query, Limit=1)["Items"], [{"pk": "a", "sk": n, "weight": -n}])
        notes = [f"n{n}" for n in reversed(range(10))]
        self.assertEqual(values(pages(table.query, **query, Limit=4, Select="ALL_ATTRIBUTES"), "note"), notes)
        self.assertEqual(values([table.query(**query, ProjectionExpression="note")], "note"), notes)
        table.delete_item(Key={"pk": "a", "sk": 0})
        self.assertEqual(table.scan(IndexName="by-weight", ConsistentRead=True)["Count"], 9)

    def test_an_entry_counts_towards_400_kb_but_an_imported_item_stays_writable(self):
        local = [index("by-weight", ["pk", "weight"])]
        table = self.create("N", AttributeDefinitions=attributes("pk", "sk", "weight"), LocalSecondaryIndexes=local)
        client, key = table.meta.client, {"pk": "a", "sk": 1}
        item = key | {"weight": 1, "note": "x" * 300_000}
        insert = f"INSERT INTO \"{table.name}\" VALUE {{'pk': 'a', 'sk': 1, 'weight': 1, 'note': ?}}"
        weigh = lambda weight: table.update_item(Key=key, AttributeUpdates={"weight": {"Value": weight}})
        too_large = lambda call: self.fails("ValidationException", "has exceeded the maximum allowed size", call)
        too_large(lambda: table.put_item(Item=item))
        too_large(lambda: client.batch_write_item(RequestItems={table.name: [{"PutRequest": {"Item": item}}]}))
        too_large(lambda: client.execute_statement(Statement=insert, Parameters=[item["note"]]))
        put = {"Put": {"TableName": table.name, "Item": item}}
        self.fails("TransactionCanceledException", "ValidationError", lambda: client.transact_write_items(TransactItems=[put]))
        table.put_item(Item=key | {"note": item["note"]})
        too_large(lambda: weigh(1))

        file = pathlib.Path(self.dev.directory, "large.jsonl")
        file.write_text(json.dumps(item))
        imported = forebay("import", table.name, str(file), "--node", self.dev.node)
        self.assertEqual(imported.returncode, 0, imported.stderr)
        weigh(2)
        table.put_item(Item=item)
        too_large(lambda: weigh(123456))

    def test_writes_report_their_item_collections_and_units(self):
        local = [index("by-weight", ["pk", "weight"], "KEYS_ONLY")]
        table = self.create("N", AttributeDefinitions=attributes("pk", "sk", "weight"), LocalSecondaryIndexes=local)
        key, size = {"pk": "a", "sk": 1}, {"ReturnItemCollectionMetrics": "SIZE"}
        metrics = lambda pk: {"ItemCollectionKey": {"pk": pk}, "SizeEstimateRangeGB": [0, 1]}
        self.assertNotIn("ItemCollectionMetrics", table.put_item(Item=key))
        self.assertEqual(table.put_item(Item=key, **size)["ItemCollectionMetrics"], metrics("a"))
        self.assertEqual(table.update_item(Key=key, AttributeUpdates={"weight": {"Value": 1}}, **size)["ItemCollectionMetrics"], metrics("a"))
        self.assertEqual(table.delete_item(Key=key, **size)["ItemCollectionMetrics"], metrics("a"))
        puts = [{"PutRequest": {"Item": {"pk": pk, "sk": n, "weight": n, "note": "x" * 1500}}} for n, pk in enumerate("aab")]
        batch = table.meta.client.batch_write_item(RequestItems={table.name: puts}, ReturnConsumedCapacity="INDEXES", **size)
        self.assertCountEqual(batch["ItemCollectionMetrics"][table.name], [metrics("a"), metrics("b")])
        [consumed] = batch["ConsumedCapacity"]
        self.assertEqual((consumed["CapacityUnits"], consumed["LocalSecondaryIndexes"]), (9, {"by-weight": {"CapacityUnits": 3}}))
