"""Global indexes whose keys have several attributes."""

import itertools
import json

from boto3.dynamodb.conditions import Attr, Key
from support import Case, eventually, forebay, pages, values

TYPES = {"pk": "S", "shop": "S", "town": "S", "y": "N", "m": "S", "d": "N"}
# The two partition keys would be equal if their values were just joined.
ROWS = itertools.product([("a", "bc"), ("ab", "c")], [-1, 2, 10], ["j", "ja", "k"], [1, 2])
ITEMS = [dict(zip(TYPES, [str(n), *place, *date])) for n, (place, *date) in enumerate(ROWS)]
PLACE = Key("shop").eq("a") & Key("town").eq("bc")


def dated(partition=("shop", "town"), sort=("y", "m", "d")):
    keys = [{"AttributeName": it, "KeyType": role} for part, role in [(partition, "HASH"), (sort, "RANGE")] for it in part]
    return {"IndexName": "dated", "KeySchema": keys, "Projection": {"ProjectionType": "KEYS_ONLY"}}


# For the tests of backups, exports and regions: CreateTable's parameters, and an item that `is_indexed` finds.
DEFINITIONS = {"AttributeDefinitions": [{"AttributeName": name, "AttributeType": kind} for name, kind in TYPES.items()]}
MAXIMUM = {"MaxWriteRequestUnits": 900}
WITH_INDEX = DEFINITIONS | {"GlobalSecondaryIndexes": [dated() | {"OnDemandThroughput": MAXIMUM}]}
TYPED_ITEM = {name: {TYPES[name]: str(value)} for name, value in ITEMS[0].items()}


def is_indexed(client, table):
    [index] = client.describe_table(TableName=table)["Table"]["GlobalSecondaryIndexes"]
    assert (index["KeySchema"], index["OnDemandThroughput"]) == (dated()["KeySchema"], MAXIMUM), index
    select = f"SELECT * FROM \"{table}\".dated WHERE shop = 'a' AND town = 'bc' AND y = -1 AND m < 'k'"
    return index["IndexStatus"] == "ACTIVE" and len(client.execute_statement(Statement=select)["Items"]) == 1


def expected(test):
    return [it["pk"] for it in ITEMS if it["shop"] == "a" and test(it["y"], it["m"], it["d"])]


class IndexKeys(Case):
    def test_a_backfilled_index_serves_queries_statements_and_the_command_line(self):
        table = self.create()
        with table.batch_writer() as batch:
            for item in [*ITEMS[::2], ITEMS[0] | {"pk": "wrong type", "d": "1"}]:
                batch.put_item(Item=item)
        table.update(GlobalSecondaryIndexUpdates=[{"Create": dated()}], **DEFINITIONS)
        eventually(lambda: table.reload() or table.global_secondary_indexes[0]["IndexStatus"] == "ACTIVE")
        with table.batch_writer() as batch:
            for item in [*ITEMS[1::2], {"pk": "sparse", "shop": "a", "town": "bc", "y": 2, "m": "j"}]:
                batch.put_item(Item=item)
        self.assertCountEqual(values(pages(table.scan, IndexName="dated", Limit=7), "pk"), [it["pk"] for it in ITEMS])
        self.fails("ValidationException", "Index Key d", table.put_item, Item={"pk": "x", "d": "1"})
        self.check_queries(table)
        self.check_statements(table.name)
        found = forebay("query", table.name, "a", "bc", "2", "--index", "dated", "--from", "ja", "--node", self.dev.node)
        self.assertEqual([json.loads(it)["pk"] for it in found.stdout.splitlines()], expected(lambda y, m, d: y == 2 and m > "j"))
        self.assertIn("\tshop:S+town:S,y:N+m:S+d:N\t", forebay("index", "list", table.name, "--node", self.dev.node).stdout)

    def check_queries(self, table):
        year = PLACE & Key("y").eq(2)
        for condition, test in [
            (PLACE, lambda y, m, d: True),
            (PLACE & Key("y").gt(2), lambda y, m, d: y > 2),
            (year & Key("m").begins_with("j"), lambda y, m, d: y == 2 and m != "k"),
            (year & Key("m").lte("j"), lambda y, m, d: (y, m) == (2, "j")),
            (year & Key("m").eq("j") & Key("d").gte(2), lambda y, m, d: (y, m, d) == (2, "j", 2)),
        ]:
            for step in [1, -1]:
                found = pages(table.query, IndexName="dated", KeyConditionExpression=condition, Limit=3, ScanIndexForward=step > 0)
                self.assertEqual(values(found, "pk"), expected(test)[::step])
        for words, condition, more in [
            ("missed key schema element: town", Key("shop").eq("a"), {}),
            ("not supported", Key("shop").eq("a") & Key("town").gt("b"), {}),
            ("attributes m must have equality", year & Key("d").eq(1), {}),
            ("attributes y must have equality", PLACE & Key("y").gt(2) & Key("m").eq("j"), {}),
            ("Primary key attribute: d", PLACE, {"FilterExpression": Attr("d").eq(1)}),
            ("range key predicate", year & Key("m").lte("j"), {"ExclusiveStartKey": ITEMS[0]}),
        ]:
            self.fails("ValidationException", words, table.query, IndexName="dated", KeyConditionExpression=condition, **more)

    def check_statements(self, table):
        def select(rest):
            statement = {"Statement": f"SELECT pk FROM \"{table}\".dated WHERE shop = 'a' {rest}", "Limit": 4}
            found = [self.client.execute_statement(**statement)]
            while "NextToken" in found[-1]:
                found.append(self.client.execute_statement(**statement, NextToken=found[-1]["NextToken"]))
            return [it["S"] for it in values(found, "pk")]

        self.assertCountEqual(select("AND d = 1"), expected(lambda y, m, d: d == 1))
        for rest, test, step in [
            ("y IN [10, -1] AND m > 'j' ORDER BY y DESC, m DESC", lambda y, m, d: y != 2 and m > "j", -1),
            ("y = 2 AND d = 1 ORDER BY m DESC", lambda y, m, d: (y, d) == (2, 1), -1),
            ("(y = 2 OR y = 2 AND m = 'k' OR y < 3 AND d = 2)", lambda y, m, d: y == 2 or y < 3 and d == 2, 1),
        ]:
            self.assertEqual(select(f"AND town = 'bc' AND {rest}"), expected(test)[::step])
        for order in ["m", "y, m DESC"]:
            self.fails("ValidationException", "ORDER BY takes", select, rest=f"AND town = 'bc' ORDER BY {order}")

    def test_only_a_global_index_has_several_attributes_and_at_most_four_in_a_part(self):
        keys = dated()["KeySchema"]
        for words, more in [
            ("at most 4 HASH", {"GlobalSecondaryIndexes": [dated(["pk"], list(TYPES)[1:])]}),
            ("same name", {"GlobalSecondaryIndexes": [dated(sort=["y", "shop"])]}),
            ("must precede", {"GlobalSecondaryIndexes": [dated() | {"KeySchema": keys[1:] + keys[:1]}]}),
            ("less than or equal to 2", {"LocalSecondaryIndexes": [dated(["pk"])]}),
            ("less than or equal to 2", {"KeySchema": keys}),
        ]:
            self.fails("ValidationException", words, self.create, **DEFINITIONS, **more)
