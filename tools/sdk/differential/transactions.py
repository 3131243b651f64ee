"""TransactWriteItems, TransactGetItems and ExecuteTransaction. The oracles lack PartiQL's EXISTS."""

from . import values
from .dice import Dice
from .expressions import Expressions
from .items import batch_size, batch_tables, capacity, name_of
from .model import Json, Request, Table
from .statements import Statement, failure_option


def members(dice: Dice) -> list[tuple[Table, Json]]:
    """Items of one or two tables, in any order."""
    found = [
        (table, item)
        for table in batch_tables(dice)
        for item in values.distinct(dice, table, [values.item(dice, table) for _ in range(batch_size(dice, 100))])
    ]
    dice.shuffle(found)
    return found


def written(chosen: list[tuple[Table, Json]]) -> tuple[str, ...]:
    return tuple(sorted({table.name for table, _ in chosen}))


def target(dice: Dice, table: Table, item: Json) -> Json:
    return {"TableName": name_of(dice, table), "Key": {name: value for name, value in item.items() if name in table.key_types}}


def action(dice: Dice, table: Table, item: Json) -> Json:
    verb, writer = dice.choice(["Put", "Put", "Update", "Update", "Delete", "ConditionCheck"]), Expressions(dice, table)
    body = {"TableName": name_of(dice, table), "Item": item} if verb == "Put" else target(dice, table, item)
    expressions = {"UpdateExpression": writer.update()} if verb == "Update" else {}
    if verb == "ConditionCheck" or dice.chance(0.15):
        expressions["ConditionExpression"] = writer.condition()
    return {verb: body | writer.parameters(**expressions) | failure_option(dice)}


def transact_write_items(dice: Dice) -> Request:
    chosen = members(dice)
    body = {"TransactItems": [action(dice, table, item) for table, item in chosen]}
    body |= dice.optional(0.15, ReturnItemCollectionMetrics=["SIZE", "NONE"])
    body |= dice.optional(0.3, ClientRequestToken=[f"{dice.getrandbits(64):x}"])
    return Request("TransactWriteItems", body | capacity(dice), written(chosen))


def transact_get_items(dice: Dice) -> Request:
    def get(table: Table, item: Json) -> Json:
        writer = Expressions(dice, table)
        expressions = {"ProjectionExpression": writer.projection()} if dice.chance(0.4) else {}
        return {"Get": target(dice, table, item) | writer.parameters(**expressions)}

    return Request("TransactGetItems", {"TransactItems": [get(*member) for member in members(dice)]} | capacity(dice))


def execute_transaction(dice: Dice) -> Request:
    chosen, is_write = members(dice), dice.chance(0.7)

    def member(table: Table, item: Json) -> Json:
        statement = Statement(dice, table)
        if is_write == dice.fault(0.02):
            return statement.members(statement.select_item(item, may_filter=dice.fault(0.05)))
        return statement.members(statement.write(item, may_return=dice.fault(0.02))) | failure_option(dice)

    return Request("ExecuteTransaction", {"TransactStatements": [member(*it) for it in chosen]} | capacity(dice), written(chosen))


# With their weights.
GENERATORS = {transact_write_items: 90, transact_get_items: 30, execute_transaction: 60}
