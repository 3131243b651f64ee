"""Requests that read and write items."""

from collections.abc import Callable

from . import legacy, values
from .dice import Dice
from .expressions import Expressions
from .model import DATA_TABLES, Index, Json, Keyed, Request, Table, arn


def data_table(dice: Dice) -> Table:
    return dice.choice(list(DATA_TABLES.values()))


def name_of(dice: Dice, table: Table) -> str:
    if dice.fault(0.01):
        return "absent"
    return arn(table.name) if dice.chance(0.01) else table.name


def common(dice: Dice, table: Table) -> Json:
    return {"TableName": name_of(dice, table)} | capacity(dice)


def capacity(dice: Dice) -> Json:
    return dice.optional(0.3, ReturnConsumedCapacity=["TOTAL", "INDEXES", "NONE"])


def clauses(dice: Dice, table: Keyed, **probabilities: float) -> Json:
    """Each of these clauses with its probability: all as expressions, or all as legacy parameters."""
    writer = Expressions(dice, table)
    forms: dict[str, tuple[str, Callable[[], str], Callable[[], Json]]] = {
        "key": ("KeyConditionExpression", writer.key_condition, lambda: legacy.key_conditions(dice, table)),
        "update": ("UpdateExpression", writer.update, lambda: legacy.attribute_updates(dice)),
        "condition": ("ConditionExpression", writer.condition, lambda: legacy.condition(dice, "Expected")),
        "query_filter": ("FilterExpression", writer.condition, lambda: legacy.condition(dice, "QueryFilter")),
        "scan_filter": ("FilterExpression", writer.condition, lambda: legacy.condition(dice, "ScanFilter")),
        "projection": ("ProjectionExpression", writer.projection, lambda: legacy.attributes_to_get(dice)),
    }
    is_legacy = dice.chance(0.2)
    parameters: Json = {}
    expressions = {}
    for clause, probability in probabilities.items():
        name, expression, legacy_parameters = forms[clause]
        if not dice.chance(probability):
            continue
        if is_legacy != dice.fault(0.01):
            parameters |= legacy_parameters()
        else:
            expressions[name] = expression()
    return parameters | writer.parameters(**expressions)


def write_options(dice: Dice, is_update: bool) -> Json:
    returned = ["NONE", "ALL_OLD"] + (["ALL_NEW", "UPDATED_OLD", "UPDATED_NEW"] if is_update or dice.fault(0.02) else [])
    rare = dice.optional(
        0.15, ReturnValuesOnConditionCheckFailure=["ALL_OLD", "NONE"], ReturnItemCollectionMetrics=["SIZE", "NONE"]
    )
    return dice.optional(0.7, ReturnValues=returned) | rare


def read_options(dice: Dice) -> Json:
    return dice.optional(0.6, ConsistentRead=[True, False])


def put_item(dice: Dice) -> Request:
    table = data_table(dice)
    body = common(dice, table) | {"Item": values.item(dice, table)} | clauses(dice, table, condition=0.4)
    return Request("PutItem", body | write_options(dice, False), (table.name,))


def update_item(dice: Dice) -> Request:
    table = data_table(dice)
    body = common(dice, table) | {"Key": values.key(dice, table)} | clauses(dice, table, update=0.98, condition=0.2)
    return Request("UpdateItem", body | write_options(dice, True), (table.name,))


def delete_item(dice: Dice) -> Request:
    table = data_table(dice)
    body = common(dice, table) | {"Key": values.key(dice, table)} | clauses(dice, table, condition=0.7)
    return Request("DeleteItem", body | write_options(dice, False), (table.name,))


def get_item(dice: Dice) -> Request:
    table = data_table(dice)
    return Request(
        "GetItem",
        common(dice, table) | {"Key": values.key(dice, table)} | clauses(dice, table, projection=0.7) | read_options(dice),
    )


def index_of(dice: Dice, table: Table) -> Index | None:
    return dice.choice(table.indexes) if table.indexes and dice.chance(0.9) else None


def page_options(dice: Dice, table: Table, index: Index | None, body: Json) -> Json:
    has_projection = "ProjectionExpression" in body or "AttributesToGet" in body
    selections = ["SPECIFIC_ATTRIBUTES"] if has_projection else ["COUNT", "ALL_ATTRIBUTES"]
    if index and not has_projection:
        selections.append("ALL_PROJECTED_ATTRIBUTES")
    options = dice.optional(0.2, Select=selections) | dice.optional(0.3, Limit=[1, 2, 3, 4, 100])
    if not index or index.is_local or dice.fault(0.05):
        options |= read_options(dice)
    if index:
        options["IndexName"] = index.name
    if dice.chance(0.1):
        options["ExclusiveStartKey"] = values.key(dice, table) | (values.key(dice, index) if index else {})
    if dice.fault(0.03):
        options["Select"] = dice.choice(["COUNT", "ALL_ATTRIBUTES", "SPECIFIC_ATTRIBUTES", "ALL_PROJECTED_ATTRIBUTES"])
    if dice.fault(0.01):
        options["IndexName"] = "absent"
    return options


def query(dice: Dice) -> Request:
    table = data_table(dice)
    index = index_of(dice, table)
    body = common(dice, table) | clauses(dice, index or table, key=1, query_filter=0.4, projection=0.3)
    return Request("Query", body | page_options(dice, table, index, body) | dice.optional(0.5, ScanIndexForward=[True, False]))


def scan(dice: Dice) -> Request:
    table = data_table(dice)
    index = index_of(dice, table)
    body = common(dice, table) | clauses(dice, table, scan_filter=0.85, projection=0.3)
    body |= page_options(dice, table, index, body)
    # Which segment a key belongs to is each server's own choice.
    if "ExclusiveStartKey" not in body and dice.chance(0.1):
        segments = dice.randint(1, 3)
        body |= {"TotalSegments": segments, "Segment": segments if dice.fault(0.1) else 0}
    return Request("Scan", body)


def batch_tables(dice: Dice) -> list[Table]:
    return dice.some(list(DATA_TABLES.values()), 1, 2)


def batch_size(dice: Dice, limit: int) -> int:
    return dice.choice([0, limit + 1]) if dice.fault(0.02) else dice.choice([1, 1, 2, 2, 3])


def batch_get_item(dice: Dice) -> Request:
    def reads(table: Table) -> Json:
        keys = values.distinct(dice, table, [values.key(dice, table) for _ in range(batch_size(dice, 100))])
        return {"Keys": keys} | clauses(dice, table, projection=0.4) | read_options(dice)

    return Request(
        "BatchGetItem", {"RequestItems": {name_of(dice, table): reads(table) for table in batch_tables(dice)}} | capacity(dice)
    )


def batch_write_item(dice: Dice) -> Request:
    def write(table: Table, item: Json) -> Json:
        key = {name: value for name, value in item.items() if name in table.key_types}
        put, delete = {"PutRequest": {"Item": item}}, {"DeleteRequest": {"Key": key}}
        return put | delete if dice.fault(0.01) else dice.choice([put, put, delete])

    def writes(table: Table) -> list[Json]:
        items = [values.item(dice, table) for _ in range(batch_size(dice, 25))]
        return [write(table, item) for item in values.distinct(dice, table, items)]

    tables = batch_tables(dice)
    body = {"RequestItems": {name_of(dice, table): writes(table) for table in tables}}
    return Request("BatchWriteItem", body | capacity(dice), tuple(table.name for table in tables))


# With their weights.
GENERATORS = {
    put_item: 140,
    update_item: 280,
    delete_item: 50,
    get_item: 70,
    query: 170,
    scan: 140,
    batch_get_item: 40,
    batch_write_item: 40,
}
