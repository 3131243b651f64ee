"""`dev --init`, `POST /reset`, the log of requests, and `tables create --from`."""

import json
import shutil
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

import boto3
from support import DEV_FOREBAY, Case, Dev, definition, dev_directory, eventually, forebay

SAM = """
Transform: AWS::Serverless-2016-10-31
Resources:
  Sessions:
    Type: AWS::Serverless::SimpleTable
  Orders:
    Type: AWS::DynamoDB::Table
    Properties:
      TableName: !Sub ${AWS::StackName}-orders
      BillingMode: PAY_PER_REQUEST
      DeletionProtectionEnabled: true
      AttributeDefinitions:
        - {AttributeName: pk, AttributeType: S}
        - {AttributeName: sk, AttributeType: N}
        - {AttributeName: town, AttributeType: S}
      KeySchema: [&pk {AttributeName: pk, KeyType: HASH}, {AttributeName: sk, KeyType: RANGE}]
      GlobalSecondaryIndexes:
        - {IndexName: global, KeySchema: [{AttributeName: town, KeyType: HASH}], Projection: {ProjectionType: ALL}}
      LocalSecondaryIndexes:
        - {IndexName: local, KeySchema: [*pk, {AttributeName: town, KeyType: RANGE}], Projection: {ProjectionType: ALL}}
      StreamSpecification: {StreamViewType: NEW_IMAGE}
      TimeToLiveSpecification: {AttributeName: ends, Enabled: true}
"""
KEY = {"PartitionKey": {"AttributeName": "pk", "AttributeType": "S"}}
FILES = {
    "template.yaml": SAM,
    "Orders.csv": "pk,sk,town\nada,1,Bath\nada,2,York\n",
    "stack.json": json.dumps({"Resources": {"Carts": {"Type": "AWS::DynamoDB::Table", "Properties": definition("carts")}}}),
    "users.json": json.dumps(definition("users")),
    "users.items.json": json.dumps([{"pk": "ada", "age": 36}, {"pk": "bob"}]),
    "model.json": json.dumps(
        {"ModelName": "Shop", "DataModel": [{"TableName": it, "KeyAttributes": KEY, "TableData": [{"pk": {"S": it}}]} for it in ["hats", "shoes"]]}
    ),
}
COUNTS = {"Sessions": 0, "carts": 0, "hats": 1, "shoes": 1, "shop-orders": 2, "users": 2}
STACK = ["--parameter", "AWS::StackName=shop"]


class Init(Case):
    def setUp(self):
        self.files = Path(dev_directory())
        self.addCleanup(shutil.rmtree, self.files)
        for name, text in FILES.items():
            (self.files / name).write_text(text)

    def start(self, *options):
        self.dev = Dev(*options)
        self.addCleanup(self.dev.remove)
        self.client = self.dev.client

    def reset(self):
        urlopen(f"{self.dev.url}/reset", b"").close()

    def contents(self):
        scan = lambda name: sorted(self.client.scan(TableName=name)["Items"], key=str)
        return {name: scan(name) for name in self.client.list_tables()["TableNames"]}

    def assert_declared(self):
        """Returns all items."""
        contents = self.contents()
        self.assertEqual({name: len(items) for name, items in contents.items()}, COUNTS)
        orders = {"TableName": "shop-orders"}
        self.assertEqual([self.client.scan(**orders, IndexName=it)["Count"] for it in ["global", "local"]], [2, 2])
        self.assertEqual(self.client.describe_time_to_live(**orders)["TimeToLiveDescription"]["AttributeName"], "ends")
        self.assertTrue(self.client.describe_table(**orders)["Table"]["DeletionProtectionEnabled"])
        streams = boto3.client("dynamodbstreams", endpoint_url=self.dev.url)
        self.addCleanup(streams.close)
        [arn] = [it["StreamArn"] for it in streams.list_streams()["Streams"]]
        for shard in streams.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]:
            start = streams.get_shard_iterator(StreamArn=arn, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON")
            self.assertEqual(streams.get_records(ShardIterator=start["ShardIterator"])["Records"], [])
        return contents

    def test_each_kind_of_file_gives_its_tables_and_a_reset_undoes_what_a_test_has_done(self):
        self.start("--init", self.files, *STACK)
        first, client = self.assert_declared(), self.client
        arn = lambda name: client.describe_table(TableName=name)["Table"]["TableArn"]
        for _ in range(2):
            client.put_item(TableName="users", Item={"pk": {"S": "ada"}, "age": {"N": "37"}})
            client.put_item(TableName="users", Item={"pk": {"S": "eve"}})
            client.delete_item(TableName="users", Key={"pk": {"S": "bob"}})
            client.put_item(TableName="shop-orders", Item={"pk": {"S": "eve"}, "sk": {"N": "1"}, "town": {"S": "Ely"}})
            client.delete_table(TableName="hats")
            client.tag_resource(ResourceArn=arn("carts"), Tags=[{"Key": "a", "Value": "b"}])
            deny = {"Effect": "Deny", "Principal": "*", "Action": "dynamodb:PutItem", "Resource": "*"}
            client.put_resource_policy(ResourceArn=arn("shoes"), Policy=json.dumps({"Statement": deny}))
            stream = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}
            client.create_table(**definition("extra", DeletionProtectionEnabled=True, StreamSpecification=stream))
            client.create_table(**definition("gone", StreamSpecification=stream))
            client.delete_table(TableName="gone")
            urlopen(f"{self.dev.url}/faults", b'{"rules": [{"fault": "error-before"}]}').close()
            self.reset()
            self.assertEqual(self.assert_declared(), first)
            self.assertEqual(client.list_tags_of_resource(ResourceArn=arn("carts"))["Tags"], [])
            self.fails("PolicyNotFoundException", "", client.get_resource_policy, ResourceArn=arn("shoes"))

    def test_a_restart_keeps_the_items_until_a_reset(self):
        self.start("--nodes", "1", "--like-dynamodb-local", "--init", self.files / "users.json")
        self.client.put_item(TableName="users", Item={"pk": {"S": "eve"}})
        self.dev.kill()
        self.dev.start()
        self.client = self.dev.client
        self.assertEqual(len(self.contents()["users"]), 3)
        self.reset()
        self.assertEqual(len(self.contents()["users"]), 2)

    def test_a_restart_creates_a_table_again_whose_loading_was_interrupted(self):
        self.start("--nodes", "1", "--init", self.files / "users.json")
        self.client.delete_item(TableName="users", Key={"pk": {"S": "bob"}})
        self.dev.kill()
        [marker] = Path(self.dev.directory).glob("**/unfinished-tables")
        marker.write_text("users\n")
        self.dev.start()
        self.client = self.dev.client
        self.assertEqual(len(self.contents()["users"]), 2)

    def test_the_command_creates_the_same_tables_and_none_if_a_value_needs_a_stack(self):
        self.start("--nodes", "1")
        create = lambda *more: forebay("tables", "create", "--from", self.files, "--node", self.dev.node, *more)
        self.assertIn("resource Orders: TableName: AWS::StackName needs a deployed stack", create().stderr)
        self.assertIn("no template has the parameter stage", create(*STACK, "--parameter", "stage=test").stderr)
        self.assertEqual(self.contents(), {})
        for _ in range(2):
            self.assertEqual((result := create(*STACK)).returncode, 0, result.stderr)
            self.assert_declared()
        self.reset()
        self.assertEqual(self.contents(), {})

    def test_dev_ends_without_a_ready_line_if_an_item_does_not_fit_an_index(self):
        (self.files / "Orders.jsonl").write_text('{"pk": "eve", "sk": 1, "town": 7}')
        options = ["--data", self.files / "data", "--nodes", "1", "--native", "127.0.0.1:0", "--http", "off", "--no-pin"]
        result = forebay("dev", *options, "--init", self.files, *STACK, program=DEV_FOREBAY)
        self.assertEqual((result.returncode != 0, result.stdout), (True, ""))
        self.assertRegex(result.stderr, "Orders.jsonl, line 1: .*Index Key town")

    def test_the_log_has_each_failed_request_with_its_cause_and_the_others_on_demand(self):
        for options in [[], ["--log-requests"]]:
            self.start("--nodes", "1", "--init", self.files / "users.json", *options)
            self.client.get_item(TableName="users", Key={"pk": {"S": "ada"}})
            self.fails("ValidationException", "", self.client.put_item, TableName="users", Item={"name": {"S": "eve"}})
            eventually(lambda: "PutItem" in self.dev.log())
            self.assertRegex(self.dev.log(), 'PutItem of table users failed with ValidationException: .*key pk.*"eve"')
            self.assertEqual("GetItem of table users succeeded" in self.dev.log(), bool(options))

    def test_a_script_for_dynamodb_local_reaches_both_addresses_of_localhost_and_learns_that_its_file_is_not_read(self):
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            self.skipTest("no IPv6")
        (self.files / "shared-local-instance.db").touch()
        command = [*DEV_FOREBAY, "dev", "-dbPath", self.files, "-port", "0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as dev:
            try:
                port = urlsplit(dev.stdout.readline().split("dynamodb=")[1].strip()).port
                with closing(HTTPConnection("::1", port)) as connection:
                    connection.request("POST", "/", "{}", {"X-Amz-Target": "DynamoDB_20120810.ListTables"})
                    self.assertEqual(json.load(connection.getresponse()), {"TableNames": []})
            finally:
                dev.terminate()
            self.assertIn("shared-local-instance.db", dev.communicate()[1])
