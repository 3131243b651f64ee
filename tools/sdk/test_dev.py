"""What tests that were written for DynamoDB Local, or for a production table, expect of `forebay dev`."""

import json
from http.client import HTTPConnection
from urllib.parse import urlsplit
from urllib.request import urlopen

import boto3
from support import ONCE, Case, Dev, definition, eventually, forebay, until_processed

STREAM = {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}}


class Habits(Case):
    def start(self, *options):
        self.dev = Dev(*options)
        self.addCleanup(self.dev.remove)

    def connect(self, key="test", region="eu-west-1", service="dynamodb"):
        client = boto3.client(service, region, endpoint_url=self.dev.url, aws_access_key_id=key, aws_secret_access_key="s")
        self.addCleanup(client.close)
        return client

    def status_of_get(self):
        connection = HTTPConnection(urlsplit(self.dev.url).netloc)
        self.addCleanup(connection.close)
        connection.request("GET", "/")
        return connection.getresponse().status

    def keys_after_latest(self, streams, arn, write):
        shards = streams.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]
        starts = [streams.get_shard_iterator(StreamArn=arn, ShardId=it["ShardId"], ShardIteratorType="LATEST") for it in shards]
        write()
        found = [streams.get_records(ShardIterator=it["ShardIterator"]) for it in starts]
        return [record["dynamodb"]["Keys"]["pk"]["S"] for page in found for record in page["Records"]]

    def test_a_latest_iterator_returns_exactly_the_later_write_at_once(self):
        table, streams = self.create(**STREAM), self.connect(service="dynamodbstreams")
        for number in range(30):
            table.put_item(Item={"pk": f"old-{number}"})
            write = lambda: table.put_item(Item={"pk": f"new-{number}"})
            self.assertEqual(self.keys_after_latest(streams, table.latest_stream_arn, write), [f"new-{number}"])

    def test_a_new_throttled_table_has_its_first_seconds_capacity(self):
        self.start("--throttle")
        client, errors = self.dev.client, []
        client.meta.events.register("needs-retry.*.*", lambda response, **_: errors.append(response and response[0].status_code))
        client.create_table(**definition("small", ProvisionedThroughput={"ReadCapacityUnits": 5, "WriteCapacityUnits": 5}))
        for _ in range(5):
            client.put_item(TableName="small", Item={"pk": {"S": "a"}})
            client.get_item(TableName="small", Key={"pk": {"S": "a"}}, ConsistentRead=True)
        self.assertNotIn(400, errors)

    def test_an_archive_starts_when_recovery_is_first_enabled_and_stays(self):
        self.start()
        self.dev.client.create_table(**definition("earlier"))
        self.dev.client.create_table(**definition("kept"))
        self.dev.client.put_item(TableName="kept", Item={"pk": {"S": "a"}})
        describe = lambda: str(self.dev.client.describe_continuous_backups(TableName="kept"))
        self.assertNotIn("ENABLED", describe())
        self.dev.client.update_continuous_backups(TableName="kept", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
        self.dev.kill()
        self.dev.start()
        self.assertNotIn("DISABLED", describe())
        self.dev.client.create_table(**definition("later"))
        for other in ["earlier", "later"]:
            self.assertIn("RecoveryStatus': 'DISABLED", str(self.dev.client.describe_continuous_backups(TableName=other)))
        arn = self.dev.client.create_backup(TableName="kept", BackupName="first")["BackupDetails"]["BackupArn"]
        eventually(lambda: self.dev.client.describe_backup(BackupArn=arn)["BackupDescription"]["SourceTableDetails"]["ItemCount"] == 1)

    def test_the_backup_command_starts_an_archive_too(self):
        self.start("--nodes", "1")
        self.dev.client.create_table(**definition("kept"))
        created = forebay("backup", "create", "kept", "first", "--node", self.dev.node)
        self.assertEqual(created.returncode, 0, created.stderr)

    def test_missing_features_are_described_as_off(self):
        table, client = self.create(), self.client
        self.assertEqual(client.describe_contributor_insights(TableName=table.name)["ContributorInsightsStatus"], "DISABLED")
        self.fails("ResourceNotFoundException", "Index", client.describe_contributor_insights, TableName=table.name, IndexName="none")
        self.fails("ValidationException", "not support", client.update_contributor_insights, TableName=table.name, ContributorInsightsAction="ENABLE")
        self.assertEqual(client.describe_kinesis_streaming_destination(TableName=table.name)["KinesisDataStreamDestinations"], [])
        self.fails("GlobalTableNotFoundException", table.name, client.describe_global_table, GlobalTableName=table.name)

    def test_with_a_shared_db_all_keys_see_the_same_tables(self):
        self.start("--nodes", "1", "--shared-db")
        self.connect("preset", "us-east-1").create_table(**definition("files"))
        self.assertEqual((self.status_of_get(), self.connect().list_tables()["TableNames"]), (400, ["files"]))

    def test_with_locals_flags_scans_have_one_order_and_unused_definitions_are_accepted(self):
        table, orders = definition("people", "S"), set()
        table["AttributeDefinitions"].append({"AttributeName": "unused", "AttributeType": "S"})
        table["GlobalSecondaryIndexes"] = [{"IndexName": "again", "KeySchema": table["KeySchema"], "Projection": {"ProjectionType": "ALL"}}]
        self.fails("ValidationException", "not used", self.client.create_table, **table)
        for _ in range(2):
            self.start("-sharedDb", "-port", "0")
            self.dev.client.create_table(**table)
            letters = self.create()
            for letter in "abcdefghijkl":
                letters.put_item(Item={"pk": letter})
            orders.add("".join(it["pk"] for it in letters.scan()["Items"]))
        self.assertEqual(len(orders), 1, orders)

    def test_injected_faults_have_the_effects_that_their_errors_promise(self):
        self.start("--nodes", "1", "--like-dynamodb-local")
        table, client = self.create(), self.dev.connect(ONCE)
        stored = lambda: {it["pk"] for it in table.scan()["Items"]}

        def faults(*rules):
            with urlopen(f"{self.dev.url}/faults", json.dumps({"rules": rules}).encode() if rules else None) as response:
                return json.load(response)["rules"]

        codes = {"throttle": "ProvisionedThroughputExceededException", "conflict": "TransactionConflictException"}
        for fault in [*codes, "error-before", "error-after"]:
            faults({"fault": fault, "table": table.name, "times": 1}, {"fault": "latency", "milliseconds": 1})
            self.fails(codes.get(fault, "InternalServerError"), "", client.put_item, TableName=table.name, Item={"pk": {"S": fault}})
            self.assertEqual([it["injected"] for it in faults()], [1, 1])
        self.assertEqual(stored(), {"error-after"})
        faults({"fault": "unprocessed"})
        keys = [{"pk": {"S": it}} for it in "abcdefgh"]
        # A body of this size moves to the router's worker thread.
        puts = [{"PutRequest": {"Item": it | {"text": {"S": "x" * 20_000}}}} for it in keys]
        left = client.batch_write_item(RequestItems={table.name: puts})["UnprocessedItems"]
        self.assertEqual({it["PutRequest"]["Item"]["pk"]["S"] for it in left[table.name]}, set("abcdefgh") - stored())
        until_processed(client.batch_write_item, left)
        reads = until_processed(client.batch_get_item, {table.name: {"Keys": keys}})
        self.assertEqual([len(it["Responses"][table.name]) for it in reads], [4, 2, 1, 1])

    def test_like_dynamodb_local_each_key_and_region_has_its_own_tables(self):
        self.connect("other", "us-east-1").describe_table(TableName=self.create().name)
        self.start("--nodes", "1", "--like-dynamodb-local")
        self.assertEqual(self.status_of_get(), 400)
        users = [("a", "eu-west-1"), ("b", "eu-west-1"), ("a", "us-east-1")]
        table = definition("shop", **STREAM)
        index = {"IndexName": "again", "KeySchema": table["KeySchema"], "Projection": {"ProjectionType": "ALL"}}
        for user in users:
            client = self.connect(*user)
            self.fails("ResourceNotFoundException", "Table: shop not found", client.describe_table, TableName="shop")
            arn = client.create_table(**table, GlobalSecondaryIndexes=[index])["TableDescription"]["TableArn"]
            self.assertEqual(arn, f"arn:aws:dynamodb:{user[1]}:000000000000:table/shop")
            client.get_waiter("table_exists").wait(TableName="shop", WaiterConfig={"Delay": 1, "MaxAttempts": 120})
            client.tag_resource(ResourceArn=arn, Tags=[{"Key": "a", "Value": "b"}])
            client.create_backup(TableName="shop", BackupName="first")
        for user in users:
            client, streams, item = self.connect(*user), self.connect(*user, "dynamodbstreams"), {"pk": {"S": str(user)}}
            [stream], [backup] = streams.list_streams()["Streams"], client.list_backups()["BackupSummaries"]
            put = [{"Put": {"TableName": "shop", "Item": item}}]
            write = lambda: client.transact_write_items(TransactItems=put, ClientRequestToken="same")
            self.assertEqual(self.keys_after_latest(streams, stream["StreamArn"], write), [str(user)])
            self.assertEqual(client.execute_statement(Statement="SELECT * FROM shop.again")["Items"], [item])
            self.assertEqual(client.batch_get_item(RequestItems={"shop": {"Keys": [item]}})["Responses"], {"shop": [item]})
            listed = client.get_paginator("list_tables").paginate(Limit=1).build_full_result()
            self.assertEqual(listed["TableNames"], ["shop"])
            client.delete_backup(BackupArn=backup["BackupArn"])
        self.fails("ValidationException", "less than or equal to 242", client.create_table, **definition("n" * 243))
