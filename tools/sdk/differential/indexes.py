"""Requests that write the indexed table and read its indexes."""

from . import values
from .dice import Dice
from .items import capacity, clauses, page_options
from .model import INDEXED, Json, Request

# Items of a partition key. They never share an index key, because the order of equal index keys is unspecified.
IDS = 4


def keys(dice: Dice) -> Json:
    """The keys of the table and of the indexes."""
    position, sort = dice.choice(list(enumerate(values.SCALARS["N"])))
    kind = "S" if dice.fault(0.05) else "N"
    return {"pk": values.key_value(dice, INDEXED, "pk"), "id": {"N": str(position % IDS)}, "sk": {kind: sort}}


def write(dice: Dice) -> Request:
    key = keys(dice)
    item = values.item(dice, INDEXED) | key
    sort = key.pop("sk")
    operation, body = dice.one(
        lambda: ("PutItem", {"Item": item}),
        lambda: ("PutItem", {"Item": item}),
        lambda: ("PutItem", {"Item": {name: value for name, value in item.items() if name != "sk"}}),
        lambda: ("UpdateItem", {"Key": key, "UpdateExpression": "SET sk = :v", "ExpressionAttributeValues": {":v": sort}}),
        lambda: ("DeleteItem", {"Key": key}),
    )
    return Request(operation, {"TableName": INDEXED.name} | body | capacity(dice), (INDEXED.name,))


def read(dice: Dice, operation: str, **probabilities: float) -> Request:
    name = dice.choice(["all", "include", "local"])
    body = {"TableName": INDEXED.name, "IndexName": name} | clauses(dice, INDEXED, projection=0.3, **probabilities)
    body |= page_options(dice, INDEXED, body) | capacity(dice)
    if name != "local" and not dice.fault(0.05):
        body.pop("ConsistentRead", None)
    if "ExclusiveStartKey" in body and not dice.fault(0.1):
        body["ExclusiveStartKey"] = keys(dice)
    if operation == "Query":
        body |= dice.optional(0.5, ScanIndexForward=[True, False])
    return Request(operation, body)


def query(dice: Dice) -> Request:
    return read(dice, "Query", key=1, query_filter=0.3)


def scan(dice: Dice) -> Request:
    return read(dice, "Scan", scan_filter=0.5)


# With their weights.
GENERATORS = {write: 50, query: 70, scan: 30}
