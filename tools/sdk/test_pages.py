"""Query and Scan through boto3, across partition borders."""

from boto3.dynamodb.conditions import Attr, Key
from support import Case, forebay, pages, values


class Pages(Case):
    def fill(self, items, sort=None):
        table = self.create(sort)
        with table.batch_writer() as batch:
            for item in items:
                batch.put_item(Item=item)
        return table

    def test_key_conditions_select_ranges_in_byte_order(self):
        keys = ["A", "a", "ab", "b", "\uffff", "𝄞"]
        table = self.fill([{"pk": pk, "sk": sk} for pk in "pq" for sk in keys], sort="S")
        sk = Key("sk")
        for condition, expected in [
            (sk.eq("a"), ["a"]), (sk.lt("a"), ["A"]), (sk.lte("a"), keys[:2]), (sk.gt("b"), keys[4:]),
            (sk.gte("b"), keys[3:]), (sk.between("a", "b"), keys[1:4]), (sk.begins_with("a"), keys[1:3]),
        ]:
            self.assertEqual(values([table.query(KeyConditionExpression=condition & Key("pk").eq("p"))], "sk"), expected)
        legacy = {"pk": {"ComparisonOperator": "EQ", "AttributeValueList": ["q"]}}
        self.assertEqual(values([table.query(KeyConditions=legacy, ScanIndexForward=False)], "sk"), keys[::-1])

    def test_query_pages_ignore_a_partition_border_inside_the_partition_key(self):
        table = self.fill([{"pk": "p", "sk": n, "odd": n % 2} for n in range(12)], sort="N")
        split = forebay("admin", "split", "--node", self.dev.node, "--table", table.name, "--at", "p", "4")
        self.assertEqual(split.returncode, 0, split.stderr)
        for forward in (True, False):
            order = list(range(12))[:: 1 if forward else -1]
            query = {"KeyConditionExpression": Key("pk").eq("p"), "ScanIndexForward": forward, "ConsistentRead": True}
            self.assertEqual([values([page], "sk") for page in pages(table.query, **query)], [order])
            found = pages(table.query, **query, Limit=4, FilterExpression=Attr("odd").eq(1))
            self.assertEqual([(page["Count"], page["ScannedCount"]) for page in found], [(2, 4)] * 3 + [(0, 0)])
            self.assertEqual([page["LastEvaluatedKey"]["sk"] for page in found[:3]], order[3::4])
            self.assertEqual(values(found, "sk"), [n for n in order if n % 2])

    def test_scan_pages_are_full_and_segments_cover_the_table_once(self):
        table = self.fill({"pk": str(n), "n": n} for n in range(100))
        found = pages(table.scan, Limit=30)
        self.assertEqual([page["Count"] for page in found], [30, 30, 30, 10])
        self.assertEqual(sorted(values(found, "n")), list(range(100)))
        segments = [page for n in range(7) for page in pages(table.scan, Segment=n, TotalSegments=7, Limit=9)]
        self.assertEqual(sorted(values(segments, "n")), list(range(100)))
        tests = {"n": {"ComparisonOperator": "LT", "AttributeValueList": [5]}, "pk": {"ComparisonOperator": "IN", "AttributeValueList": ["50", "51"]}}
        counted = table.scan(Select="COUNT", ScanFilter=tests, ConditionalOperator="OR")
        self.assertEqual((counted["Count"], counted["ScannedCount"], "Items" in counted), (7, 100, False))
        table.delete_item(Key=found[0]["LastEvaluatedKey"])
        self.assertEqual(table.scan(ExclusiveStartKey=found[0]["LastEvaluatedKey"], Limit=30)["Items"], found[1]["Items"])

    def test_a_page_ends_at_1_mb_and_is_charged_before_the_projection(self):
        table = self.fill({"pk": f"{n:02}", "v": "x" * (102_400 - 5)} for n in range(25))
        found = pages(table.scan, ProjectionExpression="pk", ConsistentRead=True, ReturnConsumedCapacity="TOTAL")
        self.assertEqual([(page["Count"], page["ConsumedCapacity"]["CapacityUnits"]) for page in found], [(11, 275), (11, 275), (3, 75)])
        self.assertEqual(len(set(values(found, "pk"))), 25)
