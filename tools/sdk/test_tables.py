"""Tables, their settings and their capacity, through boto3."""

import time
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError
from support import ONCE, Case, Dev, definition, forebay, until_processed

FIVE = {"ReadCapacityUnits": 5, "WriteCapacityUnits": 5}


class Tables(Case):
    def test_a_table_is_described_as_declared_and_waiters_see_it_come_and_go(self):
        declared = definition("described", "B", ProvisionedThroughput=FIVE, TableClass="STANDARD_INFREQUENT_ACCESS")
        self.client.create_table(**declared)
        self.fails("ResourceInUseException", "Table already exists: described", self.client.create_table, **declared)
        self.client.get_waiter("table_exists").wait(TableName="described", WaiterConfig={"MaxAttempts": 1})
        table = self.client.describe_table(TableName="described")["Table"]
        self.assertEqual((table["KeySchema"], table["AttributeDefinitions"]), (declared["KeySchema"], declared["AttributeDefinitions"]))
        self.assertEqual(table["ProvisionedThroughput"], {**FIVE, "NumberOfDecreasesToday": 0})
        self.assertEqual(table["TableArn"], "arn:aws:dynamodb:eu-west-1:000000000000:table/described")
        self.assertEqual(table["TableClassSummary"]["TableClass"], "STANDARD_INFREQUENT_ACCESS")
        self.assertLess(abs(table["CreationDateTime"].timestamp() - time.time()), 600)
        self.assertEqual(self.client.describe_time_to_live(TableName="described")["TimeToLiveDescription"], {"TimeToLiveStatus": "DISABLED"})
        self.client.describe_continuous_backups(TableName="described")
        self.assertEqual(self.client.delete_table(TableName="described")["TableDescription"]["TableStatus"], "DELETING")
        self.client.get_waiter("table_not_exists").wait(TableName="described", WaiterConfig={"Delay": 1})
        self.fails("ResourceNotFoundException", "Table: described not found", self.client.delete_table, TableName="described")
        self.fails("ResourceNotFoundException", "Requested resource not found", self.client.scan, TableName="described")

    def test_a_description_has_the_warm_throughput_and_the_times_of_changes(self):
        index = {"IndexName": "again", "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}], "Projection": {"ProjectionType": "ALL"}}
        name = self.create(ProvisionedThroughput=FIVE, GlobalSecondaryIndexes=[index | {"ProvisionedThroughput": FIVE}]).name
        self.client.get_waiter("table_exists").wait(TableName=name, WaiterConfig={"Delay": 1})
        table = self.client.describe_table(TableName=name)["Table"]
        for described in [table, *table["GlobalSecondaryIndexes"]]:
            self.assertEqual(described["WarmThroughput"], {"ReadUnitsPerSecond": 5, "WriteUnitsPerSecond": 5, "Status": "ACTIVE"})
        self.assertNotIn("TableClassSummary", table)
        update = lambda **more: self.client.update_table(TableName=name, **more)["TableDescription"]
        lower, higher = (update(ProvisionedThroughput=FIVE | {"ReadCapacityUnits": it})["ProvisionedThroughput"] for it in [4, 6])
        self.assertEqual((lower["NumberOfDecreasesToday"], "LastIncreaseDateTime" in lower), (1, False))
        self.assertGreaterEqual(higher["LastIncreaseDateTime"], higher["LastDecreaseDateTime"])
        table = update(BillingMode="PAY_PER_REQUEST", TableClass="STANDARD")
        self.assertGreaterEqual(table["BillingModeSummary"]["LastUpdateToPayPerRequestDateTime"], higher["LastIncreaseDateTime"])
        self.assertEqual((table["WarmThroughput"]["WriteUnitsPerSecond"], table["TableClassSummary"]), (4000, {"TableClass": "STANDARD"}))

    def test_a_table_that_was_created_on_demand_keeps_its_summary_when_it_is_provisioned(self):
        table = self.create()
        table = table.update(BillingMode="PROVISIONED", ProvisionedThroughput=FIVE)
        self.assertEqual(table.billing_mode_summary["BillingMode"], "PROVISIONED")

    def test_a_legacy_update_of_the_wrong_type_names_no_expression(self):
        table = self.create()
        table.put_item(Item={"pk": "a", "n": "text"})
        update = {"Key": {"pk": "a"}, "AttributeUpdates": {"n": {"Action": "ADD", "Value": 1}}}
        self.fails("ValidationException", "Type mismatch for attribute to update", table.update_item, **update)

    def test_a_description_counts_the_items_of_all_partitions(self):
        created = forebay("tables", "create", "--node", self.dev.node, "counted", "--key", "pk:S", "--partitions", "4")
        self.assertEqual(created.returncode, 0, created.stderr)
        puts = [{"PutRequest": {"Item": {"pk": {"S": f"{number:02}"}}}} for number in range(25)]
        until_processed(self.client.batch_write_item, {"counted": puts})
        table = self.client.describe_table(TableName="counted")["Table"]
        self.assertEqual((table["ItemCount"], table["TableSizeBytes"]), (25, 100))
        self.assertEqual(self.client.delete_table(TableName="counted")["TableDescription"]["ItemCount"], 25)

    def test_a_name_can_be_used_again_at_once_with_another_schema(self):
        for kind in "SNSN":
            self.client.create_table(**definition("again", key=kind))
            self.client.put_item(TableName="again", Item={"pk": {kind: "1"}})
            self.assertEqual(self.client.scan(TableName="again")["Items"], [{"pk": {kind: "1"}}])
            self.client.delete_table(TableName="again")

    def test_tables_are_listed_in_pages(self):
        names = {self.create().name for _ in range(3)}
        paginator = self.client.get_paginator("list_tables").paginate(PaginationConfig={"PageSize": 2})
        listed = [name for page in paginator for name in page["TableNames"]]
        self.assertEqual(listed, sorted(set(listed) | names))
        self.assertEqual(self.client.describe_limits()["TableMaxWriteCapacityUnits"], 40_000)
        self.assertEqual("http://" + self.client.describe_endpoints()["Endpoints"][0]["Address"], self.dev.url)

    def test_updates_change_billing_and_protect_against_deletion(self):
        table = self.create(ProvisionedThroughput=FIVE, DeletionProtectionEnabled=True)
        self.fails("ValidationException", "will not change", table.update, ProvisionedThroughput=FIVE)
        self.fails("ValidationException", "protected against deletion", table.delete)
        self.assertIn("deletion protection", forebay("tables", "delete", "--node", self.dev.node, table.name, "--yes").stderr)
        table.update(BillingMode="PAY_PER_REQUEST", DeletionProtectionEnabled=False)
        table.reload()
        self.assertEqual((table.billing_mode_summary["BillingMode"], table.provisioned_throughput["ReadCapacityUnits"]), ("PAY_PER_REQUEST", 0))
        table.delete()

    def test_concurrent_tag_changes_are_all_kept(self):
        arn = self.create(Tags=[{"Key": "first", "Value": ""}, {"Key": "gone", "Value": "x"}]).table_arn
        tag = lambda n: self.client.tag_resource(ResourceArn=arn, Tags=[{"Key": f"k{n}", "Value": str(n)}])
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(tag, range(8)))
        self.client.untag_resource(ResourceArn=arn, TagKeys=["gone", "never"])
        tags = {tag["Key"]: tag["Value"] for tag in self.client.list_tags_of_resource(ResourceArn=arn)["Tags"]}
        self.assertEqual(tags, {"first": "", **{f"k{n}": str(n) for n in range(8)}})


class Capacity(Case):
    def throttle_of(self, dev, name):
        """The first throttle among writes of 40,000 units in all; None without one."""
        client = dev.connect(ONCE)
        self.addCleanup(client.close)
        for n in range(100):
            try:
                client.put_item(TableName=name, Item={"pk": {"S": "a"}, "v": {"S": "x" * 409_000}})
            except ClientError as error:
                if error.response["ResponseMetadata"]["HTTPStatusCode"] == 400:
                    return error.response
        return None

    def test_declared_capacity_is_not_enforced_but_an_operators_is(self):
        table = self.create(ProvisionedThroughput=FIVE)
        self.assertIsNone(self.throttle_of(self.dev, table.name))
        limited = forebay("admin", "table", "--node", self.dev.node, table.name, "--read-units", "5", "--write-units", "5")
        self.assertEqual(limited.returncode, 0, limited.stderr)
        table.update(BillingMode="PAY_PER_REQUEST")
        self.assertEqual(self.throttle_of(self.dev, table.name)["Error"]["Code"], "ProvisionedThroughputExceededException")

    def test_an_on_demand_table_under_an_operators_limit_gets_an_index_within_that_limit(self):
        table = self.create()
        limited = forebay("admin", "table", "--node", self.dev.node, table.name, "--read-units", "7", "--write-units", "5")
        self.assertEqual(limited.returncode, 0, limited.stderr)
        index = {"IndexName": "by-g", "KeySchema": [{"AttributeName": "g", "KeyType": "HASH"}], "Projection": {"ProjectionType": "ALL"}}
        table.update(AttributeDefinitions=[{"AttributeName": "g", "AttributeType": "S"}], GlobalSecondaryIndexUpdates=[{"Create": index}])
        described = self.dev.client.describe_table(TableName=table.name)["Table"]
        units = [it["ProvisionedThroughput"]["ReadCapacityUnits"] for it in [described, *described["GlobalSecondaryIndexes"]]]
        self.assertEqual(units, [7, 7])

    def test_a_standalone_node_throttles_on_request_and_keeps_settings_when_it_grows(self):
        dev = Dev("--nodes", "1", "--throttle")
        self.addCleanup(dev.remove)
        self.assertEqual(list(dev.ready), ["native", "shards", "dynamodb"])
        arn = dev.client.create_table(**definition("small", ProvisionedThroughput=FIVE))["TableDescription"]["TableArn"]
        reasons = self.throttle_of(dev, "small")["ThrottlingReasons"]
        self.assertEqual(reasons, [{"reason": "TableWriteProvisionedThroughputExceeded", "resource": arn}])
        self.assertIn(f"--endpoint-url {dev.url}", dev.log())
        dev.client.update_table(TableName="small", ProvisionedThroughput={**FIVE, "ReadCapacityUnits": 7})
        dev.kill()
        dev.options = ["--nodes", "3"]
        dev.start()
        self.assertEqual(dev.client.describe_table(TableName="small")["Table"]["ProvisionedThroughput"]["ReadCapacityUnits"], 7)
        dev.client.tag_resource(ResourceArn=arn, Tags=[{"Key": "grown", "Value": "yes"}])
