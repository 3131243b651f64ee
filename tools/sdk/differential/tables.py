"""Requests about tables, their indexes, streams, TTL and tags, and about the account."""

from .dice import Dice
from .model import DATA_TABLES, SCRATCH_TABLES, Index, Json, Request, Table, arn, attribute_definitions

TAG_KEYS = ["a", "b", "Cost center", "é"]
INDEX_NAMES = ["first", "second", "third"]
STREAM_VIEWS = ["KEYS_ONLY", "NEW_IMAGE", "OLD_IMAGE", "NEW_AND_OLD_IMAGES"]


def throughput(dice: Dice) -> Json:
    return {"ProvisionedThroughput": {"ReadCapacityUnits": dice.choice([1, 5]), "WriteCapacityUnits": dice.choice([1, 5])}}


def billing(dice: Dice) -> Json:
    on_demand, provisioned = {"BillingMode": "PAY_PER_REQUEST"}, {"BillingMode": "PROVISIONED"}
    if dice.fault(0.1):
        return dice.choice([{}, provisioned, on_demand | throughput(dice)])
    return dice.choice([on_demand, provisioned | throughput(dice), throughput(dice)])


def limits(dice: Dice, probability: float) -> Json:
    """Of a table or global index."""
    maxima = [0, -1, -2] if dice.fault(0.05) else [1, 50]
    on_demand = {name: dice.choice(maxima) for name in dice.some(["MaxReadRequestUnits", "MaxWriteRequestUnits"], 1, 2)}
    warm = {"ReadUnitsPerSecond": dice.choice([12_000, 12_001]), "WriteUnitsPerSecond": 4 if dice.fault(0.05) else 4_000}
    return dice.optional(probability, OnDemandThroughput=[on_demand], WarmThroughput=[warm])


def settings(dice: Dice) -> Json:
    key = {"SSEType": "KMS", "KMSMasterKeyId": "arn:aws:kms:us-east-1:000000000000:key/a"}
    return limits(dice, 0.15) | dice.optional(
        0.25,
        DeletionProtectionEnabled=[True, False, False],
        TableClass=["STANDARD", "STANDARD_INFREQUENT_ACCESS"],
        SSESpecification=[{"Enabled": True}, {"Enabled": False}, {"Enabled": not dice.fault(0.05)} | key],
    )


def tags(dice: Dice) -> Json:
    keys = dice.choice([["aws:a"], ["a", "a"], [str(n) for n in range(51)]]) if dice.fault(0.1) else dice.some(TAG_KEYS, 1, 2)
    return {"Tags": [{"Key": key, "Value": dice.choice(["", "v", "w"])} for key in keys]}


def new_index(dice: Dice, name: str, key_types: dict[str, str]) -> Index:
    """An index for a table with these keys."""
    is_local = dice.chance(0.4) if "sk" in key_types else dice.fault(0.05)
    types = key_types | {"s": "S", "n": "N", "b": "B"}
    keys = ["pk", dice.choice("snb")] if is_local and not dice.fault(0.1) else dice.some(list(types), 1, 2)
    count = 1
    if dice.fault(0.05) if is_local else dice.chance(0.3):
        keys = dice.some(list(types), 2, len(types))
        count = dice.randint(1, len(keys))
    projection = dice.choice(["ALL", "KEYS_ONLY", "INCLUDE"])
    return Index(name, {key: types[key] for key in keys}, projection, is_local, partition_attributes=count)


def spoil_index(dice: Dice, definition: Json) -> None:
    """Puts the request's fault into an index's definition, or leaves it valid."""
    if dice.fault(0.15):
        dice.one(
            definition["KeySchema"].reverse,
            lambda: definition["KeySchema"][-1].update(AttributeName=dice.choice(["pk", "other"])),
            lambda: definition["Projection"].update(ProjectionType=dice.choice(["ALL", "KEYS_ONLY", "INCLUDE"])),
            lambda: definition["Projection"].update(NonKeyAttributes=dice.choice([[], ["x"]])),
            lambda: definition.update(IndexName=dice.choice([*INDEX_NAMES, "ab", "not valid!"])),
        )


def stream_specification(dice: Dice) -> Json:
    is_enabled = dice.chance(0.7)
    view = {"StreamViewType": dice.choice(STREAM_VIEWS)} if is_enabled != dice.fault(0.1) else {}
    return {"StreamSpecification": {"StreamEnabled": is_enabled} | view}


def create_table(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    key_types = {key: dice.choice("SNB") for key in ["pk", "sk"][: dice.choice([1, 2, 2])]}
    names = [f"index-{n}" for n in range(26)] if dice.fault(0.02) else dice.some(INDEX_NAMES, 0, 2)
    body = Table(name, key_types, tuple(new_index(dice, index, key_types) for index in names)).definition()
    del body["BillingMode"]
    body |= billing(dice) | (stream_specification(dice) if dice.chance(0.3) else {})
    for index in body.get("GlobalSecondaryIndexes", []):
        if ("ProvisionedThroughput" in body) != dice.fault(0.05):
            index |= throughput(dice)
        index |= limits(dice, 0.1)
    for index in body.get("GlobalSecondaryIndexes", []) + body.get("LocalSecondaryIndexes", []):
        spoil_index(dice, index)
    keys, definitions = body["KeySchema"], body["AttributeDefinitions"]
    if dice.fault(0.3):
        dice.one(
            keys.reverse,
            lambda: keys.append({"AttributeName": dice.choice(["pk", "other"]), "KeyType": dice.choice(["HASH", "RANGE"])}),
            lambda: definitions.append({"AttributeName": dice.choice(["pk", "other"]), "AttributeType": "S"}),
            lambda: definitions[0].update(AttributeName="other"),
        )
    return Request("CreateTable", body | settings(dice) | (tags(dice) if dice.chance(0.3) else {}), (name,))


def update_table(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    return Request("UpdateTable", {"TableName": name} | (billing(dice) if dice.chance(0.6) else {}) | settings(dice), (name,))


def update_indexes(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    types: dict[str, str] = {}

    def create(index_name: str) -> Json:
        keys = {key: key.upper() for key in dice.some("snb", 1, 3)}
        types.update({} if dice.fault(0.05) else keys)
        projection = dice.choice(["ALL", "KEYS_ONLY", "INCLUDE"])
        definition = Index(index_name, keys, projection, partition_attributes=dice.choice([1, 1, 2])).definition() | limits(dice, 0.1)
        spoil_index(dice, definition)
        # The generator does not know the table's billing mode.
        return {"Create": definition | dice.choice([{}, throughput(dice)])}

    def action(index_name: str) -> Json:
        return dice.one(
            lambda: create(index_name),
            lambda: create(index_name),
            lambda: {"Update": {"IndexName": index_name} | (limits(dice, 0.3) or throughput(dice))},
            lambda: {"Delete": {"IndexName": index_name}},
        )

    updates = [action(dice.choice(INDEX_NAMES)) for _ in range(2 if dice.fault(0.1) else 1)]
    definitions = {"AttributeDefinitions": attribute_definitions(types)} if types else {}
    return Request("UpdateTable", {"TableName": name, "GlobalSecondaryIndexUpdates": updates} | definitions, (name,))


def update_stream(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    return Request("UpdateTable", {"TableName": name} | stream_specification(dice), (name,))


def update_time_to_live(dice: Dice) -> Request:
    name = dice.choice(SCRATCH_TABLES)
    specification = {"AttributeName": dice.choice(["expires", "expires", "other"]), "Enabled": dice.chance(0.6)}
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
    create_table: 35,
    update_table: 12,
    update_indexes: 20,
    update_stream: 6,
    update_time_to_live: 8,
    delete_table: 20,
    describe_table: 15,
    list_tables: 6,
    describe_account: 2,
    tag_operation: 16,
}
