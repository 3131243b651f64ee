"""On-demand maxima, warm throughput and `SSESpecification`."""

from botocore.exceptions import ClientError
from support import ONCE, Case, Dev, definition, eventually, forebay
from test_indexes import attributes, index

COLORS = {"AttributeDefinitions": attributes("pk", "color")}


class Settings(Case):
    def test_the_maxima_of_a_table_and_of_its_index_throttle(self):
        dev = Dev("--nodes", "1", "--throttle")
        self.addCleanup(dev.remove)
        client, table = dev.connect(ONCE), {"TableName": "capped"}
        self.addCleanup(client.close)
        indexes = [index("by-color", ["color"]) | {"OnDemandThroughput": {"MaxReadRequestUnits": 1}}]
        dev.client.create_table(**definition("capped", GlobalSecondaryIndexes=indexes, **COLORS))
        eventually(lambda: dev.client.describe_table(**table)["Table"]["TableStatus"] == "ACTIVE")
        item = {"pk": {"S": "a"}, "color": {"S": "red"}, "text": {"S": "x" * 100_000}}
        dev.client.put_item(Item=item, **table)

        def outcome(call, **parameters):
            try:
                return call(**table, **parameters) and "served"
            except ClientError as error:
                return error.response["Error"]["Code"] == "ThrottlingException" and error.response["throttlingReasons"][0]["reason"]

        eventually(lambda: outcome(client.scan, IndexName="by-color") == "IndexReadMaxOnDemandThroughputExceeded")
        dev.client.update_table(OnDemandThroughput={"MaxWriteRequestUnits": 1}, **table)
        eventually(lambda: outcome(client.put_item, Item=item) == "TableWriteMaxOnDemandThroughputExceeded")
        lifted = dev.client.update_table(OnDemandThroughput={"MaxWriteRequestUnits": -1}, **table)
        self.assertNotIn("OnDemandThroughput", lifted["TableDescription"])
        eventually(lambda: outcome(client.put_item, Item=item) == "served")

    def test_warm_throughput_splits_a_table_and_its_index_in_advance(self):
        units = {"ProvisionedThroughput": {"ReadCapacityUnits": 1, "WriteCapacityUnits": 1}}
        table = self.create(GlobalSecondaryIndexes=[index("by-color", ["color"]) | units], **COLORS, **units)
        table.put_item(Item={"pk": "a", "color": "red"})
        warm = {"WarmThroughput": {"ReadUnitsPerSecond": 18_000, "WriteUnitsPerSecond": 1}}
        table.update(GlobalSecondaryIndexUpdates=[{"Update": {"IndexName": "by-color"} | warm}], **warm)
        active = warm["WarmThroughput"] | {"Status": "ACTIVE"}
        eventually(lambda: table.reload() or table.warm_throughput == table.global_secondary_indexes[0]["WarmThroughput"] == active)
        eventually(lambda: "with 6 partition" in forebay("admin", "table", "--node", self.dev.node, table.name).stdout)
        self.assertEqual(table.scan(IndexName="by-color")["Count"], 1)
        self.fails("ValidationException", "is PROVISIONED", table.update, OnDemandThroughput={"MaxReadRequestUnits": 1})

    def test_dev_describes_the_encryption_that_was_asked_for(self):
        table = self.create(SSESpecification={"Enabled": True, "SSEType": "KMS", "KMSMasterKeyId": "k-1"})
        arn = "arn:aws:kms:eu-west-1:000000000000:key/k-1"
        self.assertEqual(table.sse_description, {"Status": "ENABLED", "SSEType": "KMS", "KMSMasterKeyArn": arn})
        self.assertIsNone(table.update(SSESpecification={"Enabled": False}).sse_description)
