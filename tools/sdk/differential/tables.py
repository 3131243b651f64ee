"""Requests about tables, their tags and the account."""

from .dice import Dice
from .model import DATA_TABLES, SCRATCH_TABLES, Json, Request, Table, arn, index

TAG_KEYS = ["a", "b", "Cost center", "é"]


def throughput(dice: Dice) -> Json:
    return {"ProvisionedThroughput": {"ReadCapacityUnits": dice.choice([1, 5]), "WriteCapacityUnits": dice.choice([1, 5])}}


def billing(dice: Dice) -> Json:
    on_demand, provisioned = {"BillingMode": "PAY_PER_REQUEST"}, {"BillingMode": "PROVISIONED"}
    if dice.fault(0.1):
        return dice.choice([{}, provisioned, on_demand | throughput(dice)])
    return dice.choice([on_demand, provisioned | throughput(dice), throughput(dice)])


def settings(dice: Dice) -> Json:
    return dice.optional(
        0.25, DeletionProtectionEnabled=[True, False, False], TableClass=["STANDARD", "STANDARD_INFREQUENT_ACCESS"]
    )


def tags(dice: Dice) -> Json:
    keys = dice.choice([["aws:a"], ["a", "a"], [str(n) for n in range(51)]]) if dice.fault(0.1) else dice.some(TAG_KEYS, 1, 2)
    return {"Tags": [{"Key": key, "Value": dice.choice(["", "v", "w"])} for key in keys]}


def stream(dice: Dice) -> Json:
    views = ["KEYS_ONLY", "NEW_IMAGE", "OLD_IMAGE", "NEW_AND_OLD_IMAGES"]
    view = {} if dice.fault(0.1) else {"StreamViewType": dice.choice(views)}
    return dice.optional(0.2, StreamSpecification=[{"StreamEnabled": True} | view, {"StreamEnabled": False}])


def add_index(dice: Dice, body: Json) -> None:
    is_local = (len(body["KeySchema"]) == 2 and dice.chance(0.5)) or dice.fault(0.05)
    keys = ["pk", "other"] if is_local != dice.fault(0.05) else dice.choice([["other"], ["other", "pk"]])
    projection: Json = {"ProjectionType": dice.choice(["ALL", "KEYS_ONLY", "INCLUDE"])}
    if (projection["ProjectionType"] == "INCLUDE") != dice.fault(0.1):
        projection["NonKeyAttributes"] = ["a"]
    declared = index("second", keys, projection)
    if not is_local and ("ProvisionedThroughput" in body) != dice.fault(0.1):
        declared |= throughput(dice)
    if not dice.fault(0.05):
        body["AttributeDefinitions"].append({"AttributeName": "other", "AttributeType": dice.choice("SNB")})
    body["LocalSecondaryIndexes" if is_local else "GlobalSecondaryIndexes"] = [declared] * (2 if dice.fault(0.05) else 1)


def create_table(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    body = Table(name, dice.choice("SNB"), dice.choice([None, *"SNB"])).definition()
    del body["BillingMode"]
    keys, definitions = body["KeySchema"], body["AttributeDefinitions"]
    if dice.fault(0.3):
        dice.one(
            keys.reverse,
            lambda: keys.append({"AttributeName": dice.choice(["pk", "other"]), "KeyType": dice.choice(["HASH", "RANGE"])}),
            lambda: definitions.append({"AttributeName": dice.choice(["pk", "other"]), "AttributeType": "S"}),
            lambda: definitions[0].update(AttributeName="other"),
        )
    body |= billing(dice) | settings(dice) | stream(dice)
    if dice.chance(0.4):
        add_index(dice, body)
    return Request("CreateTable", body | (tags(dice) if dice.chance(0.3) else {}), (name,))


def update_table(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    changes = stream(dice) or (billing(dice) if dice.chance(0.6) else {}) | settings(dice)
    return Request("UpdateTable", {"TableName": name} | changes, (name,))


def update_time_to_live(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    specification = {"Enabled": dice.chance(0.6), "AttributeName": dice.choice(["expires", "expires", "ttl"])}
    return Request("UpdateTimeToLive", {"TableName": name, "TimeToLiveSpecification": specification}, (name,))


def delete_table(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    return Request("DeleteTable", {"TableName": name}, (name,))


def describe_table(dice: Dice) -> Request:
    name = dice.choice([*SCRATCH_TABLES, *SCRATCH_TABLES, *DATA_TABLES])
    operation = dice.choice(["DescribeTable", "DescribeTable", "DescribeTimeToLive", "DescribeContinuousBackups"])
    return Request(operation, {"TableName": arn(name) if dice.chance(0.1) else name})


def list_tables(dice: Dice) -> Request:
    return Request(
        "ListTables", dice.optional(0.5, Limit=[1, 2, 4, 100], ExclusiveStartTableName=["absent", "numbers", "strings", "zzz"])
    )


def describe_account(dice: Dice) -> Request:
    return Request(dice.choice(["DescribeLimits", "DescribeEndpoints"]), {})


def tag_operation(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    resource = {"ResourceArn": name if dice.fault(0.05) else arn(name)}
    return dice.one(
        lambda: Request("TagResource", resource | tags(dice), (name,)),
        lambda: Request("UntagResource", resource | {"TagKeys": dice.some(TAG_KEYS, 1, 2)}, (name,)),
        lambda: Request("ListTagsOfResource", resource),
    )


# With their weights.
GENERATORS = {
    create_table: 15,
    update_table: 12,
    update_time_to_live: 5,
    delete_table: 8,
    describe_table: 15,
    list_tables: 6,
    describe_account: 2,
    tag_operation: 16,
}
