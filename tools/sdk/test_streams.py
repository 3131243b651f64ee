"""Streams and TTL through boto3."""

import time

import boto3
from support import Case, definition, eventually, forebay, values


def enabled(view):
    return {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": view}}


class Streams(Case):
    def setUp(self):
        super().setUp()
        self.streams = boto3.client("dynamodbstreams", endpoint_url=self.dev.url)
        self.addCleanup(self.streams.close)

    def shards(self, arn, status="ENABLED"):
        describe = lambda: self.streams.describe_stream(StreamArn=arn)["StreamDescription"]
        eventually(lambda: describe()["StreamStatus"] == status)
        return describe()["Shards"]

    def read(self, arn, shard, kind="TRIM_HORIZON", **start):
        """The shard's records so far, and the next iterator."""
        start |= {"StreamArn": arn, "ShardId": shard["ShardId"], "ShardIteratorType": kind}
        records, iterator = [], self.streams.get_shard_iterator(**start)["ShardIterator"]
        while iterator:
            page = self.streams.get_records(ShardIterator=iterator, Limit=7)
            records, iterator = records + page["Records"], page.get("NextShardIterator")
            if not page["Records"]:
                break
        return records, iterator

    def records(self, arn, count):
        """Waits for so many records. Parents are listed before their children."""
        read = lambda: [record for shard in self.shards(arn) for record in self.read(arn, shard)[0]]
        eventually(lambda: len(read()) >= count)
        return read()

    def test_each_view_type_has_its_images_and_a_write_without_change_has_no_record(self):
        key = {"pk": {"S": "a"}}
        first, second = ({**key, "n": {"N": n}} for n in "12")
        views = {"KEYS_ONLY": [], "NEW_IMAGE": ["NewImage"], "OLD_IMAGE": ["OldImage"], "NEW_AND_OLD_IMAGES": ["NewImage", "OldImage"]}
        for view, images in views.items():
            table = self.create(**enabled(view))
            self.shards(table.latest_stream_arn)
            table.delete_item(Key={"pk": "a"})
            for item in [first, first, second]:
                self.client.put_item(TableName=table.name, Item=item)
            table.delete_item(Key={"pk": "a"})
            records = self.records(table.latest_stream_arn, 3)
            self.assertEqual([record["eventName"] for record in records], ["INSERT", "MODIFY", "REMOVE"])
            for record, old, new in zip(records, [None, first, second], [first, second, None]):
                change = record["dynamodb"]
                self.assertEqual((change["Keys"], change["StreamViewType"], record["awsRegion"]), (key, view, "eu-west-1"))
                for name, image in [("OldImage", old), ("NewImage", new)]:
                    self.assertEqual(change.get(name), image if name in images else None)

    def test_a_deleted_tables_stream_ends_with_its_last_write_and_shares_nothing_with_a_successor(self) -> None:
        table = self.create(**enabled("NEW_IMAGE"))
        name, arn = table.name, table.latest_stream_arn
        iterators = [self.read(arn, shard)[1] for shard in self.shards(arn)]
        with table.batch_writer() as batch:
            for number in range(100):
                batch.put_item(Item={"pk": f"old-{number}"})
        table.delete()
        self.fails("ResourceNotFoundException", "", self.client.describe_table, TableName=name)
        self.assertEqual([it["StreamArn"] for it in self.streams.list_streams(TableName=name)["Streams"]], [arn])
        self.client.create_table(**definition(name, "N", **enabled("KEYS_ONLY")))
        self.client.put_item(TableName=name, Item={"pk": {"S": "new"}, "sk": {"N": "1"}})
        successor = self.client.describe_table(TableName=name)["Table"]["LatestStreamArn"]

        expected = sorted(f"old-{number}" for number in range(100))
        shards = self.shards(arn, "DISABLED")
        self.assertTrue(all("EndingSequenceNumber" in it["SequenceNumberRange"] for it in shards))
        read = [self.read(arn, shard) for shard in shards]
        self.assertEqual([iterator for _, iterator in read], [None] * len(shards))
        self.assertEqual(sorted(it["dynamodb"]["NewImage"]["pk"]["S"] for page, _ in read for it in page), expected)
        resumed = [record for it in iterators for record in self.streams.get_records(ShardIterator=it)["Records"]]
        self.assertEqual(sorted(it["dynamodb"]["Keys"]["pk"]["S"] for it in resumed), expected)
        self.assertEqual([it["dynamodb"]["Keys"]["pk"]["S"] for it in self.records(successor, 1)], ["new"])
        first = self.streams.list_streams(TableName=name, Limit=1)
        second = self.streams.list_streams(TableName=name, ExclusiveStartStreamArn=first["LastEvaluatedStreamArn"])
        self.assertEqual([it["StreamArn"] for it in first["Streams"] + second["Streams"]], [successor, arn])

        node = ["--node", self.dev.ready["native"]]
        kept = forebay("tables", "delete", name, "--yes", *node).stdout.split("`")[1].split()[1:]
        self.assertEqual([len(self.read(successor, it)[0]) for it in self.shards(successor, "DISABLED")].count(1), 1)
        self.assertEqual(forebay(*kept, *node).returncode, 0)
        self.fails("ResourceNotFoundException", "", self.streams.describe_stream, StreamArn=successor)

    def test_replaying_a_stream_across_a_split_gives_each_change_once_and_in_order(self):
        table = self.create(**enabled("NEW_IMAGE"))
        arn = table.latest_stream_arn
        self.shards(arn)
        for version in range(4):
            if version == 2:
                split = forebay("admin", "split", "--node", self.dev.node, "--table", table.name, "--at", "k0")
                self.assertEqual(split.returncode, 0, split.stderr)
            for key in range(10):
                table.put_item(Item={"pk": f"k{key}", "version": version})
        versions = {}
        for record in self.records(arn, 40):
            image = record["dynamodb"]["NewImage"]
            versions.setdefault(image["pk"]["S"], []).append(int(image["version"]["N"]))
        self.assertEqual(versions, {f"k{key}": [0, 1, 2, 3] for key in range(10)})
        children = lambda: [shard for shard in self.shards(arn) if "ParentShardId" in shard]
        eventually(lambda: len(children()) == 2)
        [parent] = [shard for shard in self.shards(arn) if "EndingSequenceNumber" in shard["SequenceNumberRange"]]
        self.assertEqual([child["ParentShardId"] for child in children()], [parent["ShardId"]] * 2)
        self.assertIsNone(self.read(arn, parent)[1])

    def test_a_consumer_resumes_and_reads_a_disabled_stream_to_its_end(self):
        table = self.create("N")
        table.put_item(Item={"pk": "a", "sk": 0})
        arn = self.client.update_table(TableName=table.name, **enabled("KEYS_ONLY"))["TableDescription"]["LatestStreamArn"]
        self.shards(arn)
        for sk in [1, 2]:
            table.put_item(Item={"pk": "a", "sk": sk})
        records = self.records(arn, 2)
        self.assertEqual([record["dynamodb"]["Keys"]["sk"]["N"] for record in records], ["1", "2"])
        [shard] = [shard for shard in self.shards(arn) if self.read(arn, shard)[0]]
        number = records[0]["dynamodb"]["SequenceNumber"]
        self.assertEqual(self.read(arn, shard, "AT_SEQUENCE_NUMBER", SequenceNumber=number)[0], records)
        self.assertEqual(self.read(arn, shard, "AFTER_SEQUENCE_NUMBER", SequenceNumber=number)[0], records[1:])
        self.assertEqual(self.read(arn, shard, "AFTER_SEQUENCE_NUMBER", SequenceNumber="0" * 20 + "1")[0], records)
        none, latest = self.read(arn, shard, "LATEST")
        table.put_item(Item={"pk": "a", "sk": 3})
        table.update(StreamSpecification={"StreamEnabled": False})
        self.shards(arn, "DISABLED")
        rest = self.streams.get_records(ShardIterator=latest)
        self.assertEqual((none, len(rest["Records"]), rest.get("NextShardIterator")), ([], 1, None))
        table.update(**enabled("NEW_IMAGE"))
        listed = [stream["StreamArn"] for stream in self.streams.list_streams(TableName=table.name)["Streams"]]
        self.assertEqual(listed, [table.latest_stream_arn, arn])
        self.assertIn(arn, [stream["StreamArn"] for stream in self.streams.list_streams()["Streams"]])
        table.delete()
        self.fails("ResourceNotFoundException", "not found", self.streams.describe_stream, StreamArn=arn + "0")

    def test_ttl_deletes_only_expired_items_and_the_stream_names_the_service(self):
        table, now = self.create(**enabled("OLD_IMAGE")), int(time.time())
        self.shards(table.latest_stream_arn)
        kept = {"later": now + 86_400, "text": str(now - 60), "null": None}
        for pk, expires in {**kept, "expired": now - 60}.items():
            table.put_item(Item={"pk": pk, "expires": expires})
        self.client.update_time_to_live(TableName=table.name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "expires"})
        description = lambda: self.client.describe_time_to_live(TableName=table.name)["TimeToLiveDescription"]
        eventually(lambda: description() == {"TimeToLiveStatus": "ENABLED", "AttributeName": "expires"})
        [removal] = [record for record in self.records(table.latest_stream_arn, 5) if record["eventName"] == "REMOVE"]
        self.assertEqual(removal["dynamodb"]["OldImage"]["pk"], {"S": "expired"})
        self.assertEqual(removal["userIdentity"], {"PrincipalId": "dynamodb.amazonaws.com", "Type": "Service"})
        self.assertEqual(set(values([table.scan(ConsistentRead=True)], "pk")), set(kept))
