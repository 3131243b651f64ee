"""Requests whose responses together have every field that Forebay returns. `call` sends one, and returns its JSON."""

import time

from support import definition, eventually
from test_indexes import attributes, index
from test_vectors import numbers, vector_index

TABLE = {"TableName": "tour"}
KEY = {"pk": {"S": "a"}, "sk": {"N": "1"}}
CAPACITY = {"ReturnConsumedCapacity": "INDEXES"}
METRICS = CAPACITY | {"ReturnItemCollectionMetrics": "SIZE"}
STREAM = {"StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}}


def tour(call, bucket):
    table = tables(call)
    items(call)
    statements(call)
    streams(call, table["LatestStreamArn"])
    backups(call)
    transfers(call, table["TableArn"], bucket)
    call("DeleteTable", TableName="other")


def tables(call):
    maxima = {"OnDemandThroughput": {"MaxReadRequestUnits": 9, "MaxWriteRequestUnits": 9}}
    settings = {
        "AttributeDefinitions": attributes("pk", "sk", "color"),
        "GlobalSecondaryIndexes": [index("global", ["color"], "INCLUDE", NonKeyAttributes=["n"]) | maxima],
        "LocalSecondaryIndexes": [index("local", ["pk", "color"])],
        "VectorIndexes": [vector_index("COSINE", 1, color="INLINE_FILTER")],
        "SSESpecification": {"Enabled": True},
        "TableClass": "STANDARD",
        "Tags": [{"Key": "a", "Value": "b"}],
        "WarmThroughput": {"WriteUnitsPerSecond": 4000},
    }
    units = lambda read, write: {"ProvisionedThroughput": {"ReadCapacityUnits": read, "WriteCapacityUnits": write}}
    call("CreateTable", **definition("tour", "N", **settings, **maxima, **STREAM))
    call("CreateTable", **definition("other", **units(1, 2), **STREAM))
    call("UpdateTable", TableName="other", **units(2, 1))
    call("UpdateTimeToLive", **TABLE, TimeToLiveSpecification={"Enabled": True, "AttributeName": "ends"})
    eventually(lambda: all(call("DescribeTable", TableName=it)["Table"]["TableStatus"] == "ACTIVE" for it in ["tour", "other"]))
    eventually(lambda: "ItemCount" in call("DescribeTable", **TABLE)["Table"]["VectorIndexes"][0])
    table = call("DescribeTable", **TABLE)["Table"]
    call("DescribeTimeToLive", **TABLE)
    call("ListTagsOfResource", ResourceArn=table["TableArn"])
    policy = '{"Statement": {"Effect": "Allow", "Principal": {"AWS": "000000000000"}, "Action": "dynamodb:Query", "Resource": "*"}}'
    call("PutResourcePolicy", ResourceArn=table["TableArn"], Policy=policy)
    call("GetResourcePolicy", ResourceArn=table["TableArn"])
    call("DeleteResourcePolicy", ResourceArn=table["TableArn"])
    call("ListTables", Limit=1)
    call("DescribeLimits")
    call("DescribeEndpoints")
    call("DescribeContributorInsights", **TABLE, IndexName="global")
    call("UpdateContributorInsights", **TABLE, IndexName="global", ContributorInsightsAction="DISABLE")
    call("ListContributorInsights")
    call("DescribeKinesisStreamingDestination", **TABLE)
    call("ListGlobalTables")
    return table


def items(call):
    item = lambda color: KEY | {"color": {"S": color}, "v": {"L": numbers([1])}}
    write = TABLE | METRICS | {"ReturnValues": "ALL_OLD"}
    call("BatchWriteItem", RequestItems={"tour": [{"PutRequest": {"Item": item("red")}}]}, **METRICS)
    call("PutItem", Item=item("blue"), **write)
    call("UpdateItem", Key=KEY, UpdateExpression="REMOVE color", **write)
    call("DeleteItem", Key=KEY, **write)
    call("TransactWriteItems", TransactItems=[{"Put": TABLE | {"Item": item("red")}}], **METRICS)
    call("TransactGetItems", TransactItems=[{"Get": TABLE | {"Key": KEY}}], **CAPACITY)
    call("GetItem", Key=KEY, **TABLE, **CAPACITY)
    call("BatchGetItem", RequestItems={"tour": {"Keys": [KEY]}}, **CAPACITY)
    call("Query", KeyConditionExpression="pk = :a", ExpressionAttributeValues={":a": KEY["pk"]}, Limit=1, **TABLE, **CAPACITY)
    call("SearchVectors", IndexName="COSINE", SearchVector=numbers([1]), TopK=1, **TABLE, **CAPACITY)
    call("Scan", Limit=1, **TABLE, **CAPACITY)


def statements(call):
    where = "FROM tour WHERE pk = 'a' AND sk = 1"
    call("ExecuteStatement", Statement="SELECT * FROM tour", Limit=1, **CAPACITY)
    call("ExecuteTransaction", TransactStatements=[{"Statement": f"SELECT * {where}"}], **CAPACITY)
    call("BatchExecuteStatement", Statements=[{"Statement": f"SELECT * {where}"}], **CAPACITY)
    failing = {"Statement": f"DELETE {where} AND n = 0", "ReturnValuesOnConditionCheckFailure": "ALL_OLD"}
    call("BatchExecuteStatement", Statements=[failing])


def streams(call, arn):
    def has_old_image(shard):
        start = call("GetShardIterator", StreamArn=arn, ShardId=shard["ShardId"], ShardIteratorType="TRIM_HORIZON")
        return any("OldImage" in it["dynamodb"] for it in call("GetRecords", **start)["Records"])

    call("ListStreams", Limit=1)
    eventually(lambda: "LastEvaluatedShardId" in call("DescribeStream", StreamArn=arn, Limit=1)["StreamDescription"])
    eventually(lambda: any(map(has_old_image, call("DescribeStream", StreamArn=arn)["StreamDescription"]["Shards"])))


def backups(call):
    call("UpdateContinuousBackups", **TABLE, PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
    eventually(lambda: "LatestRestorableDateTime" in str(call("DescribeContinuousBackups", **TABLE)))
    first, second = (call("CreateBackup", **TABLE, BackupName=it)["BackupDetails"]["BackupArn"] for it in ["first", "second"])
    eventually(lambda: all("AVAILABLE" in str(call("DescribeBackup", BackupArn=it)) for it in [first, second]))
    call("ListBackups", Limit=1)
    call("RestoreTableFromBackup", BackupArn=first, TargetTableName="restored")
    call("RestoreTableToPointInTime", SourceTableName="tour", TargetTableName="latest", UseLatestRestorableTime=True)
    call("DeleteBackup", BackupArn=second)


def transfers(call, arn, bucket):
    place = {"S3Bucket": bucket, "S3BucketOwner": "0" * 12}
    # No key may have a line break, so the second export fails.
    for prefix in ["tour", "\n"]:
        export = call("ExportTableToPointInTime", TableArn=arn, S3Prefix=prefix, ClientToken=prefix, **place)["ExportDescription"]
        eventually(lambda: "EndTime" in str(call("DescribeExport", ExportArn=export["ExportArn"])))
    since = {"ExportType": "INCREMENTAL_EXPORT", "IncrementalExportSpecification": {"ExportFromTime": time.time() - 0.01}}
    call("ExportTableToPointInTime", TableArn=arn, S3Prefix="changes", **since, **place)
    call("ListExports", MaxResults=1)
    csv = {"InputFormat": "CSV", "InputCompressionType": "GZIP", "InputFormatOptions": {"Csv": {"Delimiter": ";", "HeaderList": ["a"]}}}
    warm = {"WarmThroughput": {"ReadUnitsPerSecond": 12000, "WriteUnitsPerSecond": 4000}}
    encryption = {"Enabled": True, "SSEType": "KMS", "KMSMasterKeyId": "alias/tour"}
    for name, capacity in [
        ("provisioned", {"ProvisionedThroughput": {"ReadCapacityUnits": 1, "WriteCapacityUnits": 1}}),
        ("on-demand", {"OnDemandThroughput": {"MaxReadRequestUnits": 9}}),
    ]:
        table = definition(name, GlobalSecondaryIndexes=[index("global", ["pk"]) | capacity | warm], SSESpecification=encryption, **capacity)
        if name == "on-demand":
            table["VectorIndexes"] = [vector_index("COSINE", pk="HASH")]
        begun = call("ImportTable", S3BucketSource=place | {"S3KeyPrefix": "tour"}, TableCreationParameters=table, ClientToken=name, **csv)
        eventually(lambda: "EndTime" in str(call("DescribeImport", ImportArn=begun["ImportTableDescription"]["ImportArn"])))
    call("ListImports", PageSize=1)
