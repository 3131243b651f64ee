"""The parameters that expressions replaced."""

from . import values
from .dice import Dice
from .model import Json, Keyed
from .values import ATTRIBUTES

KEY_OPERATORS = ["EQ", "LE", "LT", "GE", "GT", "BEGINS_WITH", "BETWEEN"]
OPERATORS = [*KEY_OPERATORS, "NE", "NULL", "NOT_NULL", "CONTAINS", "NOT_CONTAINS", "IN"]


def operand_count(dice: Dice, operator: str) -> int:
    if dice.fault(0.03):
        return dice.randint(0, 3)
    return {"NULL": 0, "NOT_NULL": 0, "BETWEEN": 2, "IN": dice.randint(1, 3)}.get(operator, 1)


def test_of(dice: Dice, operator: str, operands: list[Json]) -> Json:
    operands = values.bounds(dice, operands) if operator == "BETWEEN" else operands
    return {"ComparisonOperator": operator} | ({"AttributeValueList": operands} if operands else {})


def comparison(dice: Dice, attribute: str) -> Json:
    operator, kind = dice.choice(OPERATORS), ATTRIBUTES[attribute]
    if operator not in ("EQ", "NE") and not dice.fault(0.1):
        kind = kind[0] if kind and kind[0] in "SNB" else dice.choice("SNB")
        kind = "S" if operator == "BEGINS_WITH" and kind == "N" else kind
    operands = [values.value(dice, kind) for _ in range(operand_count(dice, operator))]
    return test_of(dice, operator, operands)


def expectation(dice: Dice, attribute: str) -> Json:
    value = {"Value": values.value(dice, ATTRIBUTES[attribute])}
    if dice.fault(0.05):
        return dice.choice(
            [
                {"Exists": True},
                value | {"Exists": False},
                value | comparison(dice, attribute),
                {"Exists": True} | comparison(dice, attribute),
            ]
        )
    return dice.choice([value, value | {"Exists": True}, {"Exists": False}]) if dice.chance(0.4) else comparison(dice, attribute)


def condition(dice: Dice, parameter: str) -> Json:
    """`Expected`, `QueryFilter` or `ScanFilter`."""
    test = expectation if parameter == "Expected" else comparison
    tests = {name: test(dice, name) for name in dice.some(list(ATTRIBUTES), 1, 2)}
    may_join = len(tests) > 1 or dice.fault(0.05)
    return {parameter: tests} | dice.optional(0.7 * may_join, ConditionalOperator=["AND", "OR"])


def key_conditions(dice: Dice, table: Keyed) -> Json:
    def test(name: str, operators: list[str]) -> Json:
        operator = dice.choice(OPERATORS if dice.fault(0.05) else operators)
        operands = [values.key_value(dice, table, name) for _ in range(operand_count(dice, operator))]
        return {name: test_of(dice, operator, operands)}

    tests = test(table.partition_key, ["EQ"])
    fixed, last = values.queried_keys(dice, table)
    for name in fixed:
        tests |= test(name, ["EQ"])
    if last and dice.chance(0.7):
        tests |= test(last, KEY_OPERATORS)
    return {"KeyConditions": tests | ({"s": comparison(dice, "s")} if dice.fault(0.03) else {})}


def attribute_updates(dice: Dice) -> Json:
    def action(name: str) -> Json:
        verb = dice.choice([{}, {"Action": "PUT"}, {"Action": "ADD"}, {"Action": "DELETE"}])
        is_bare = dice.chance(0.6) if verb.get("Action") == "DELETE" else dice.fault(0.03)
        return verb if is_bare else verb | {"Value": values.value(dice, ATTRIBUTES.get(name))}

    names = ["pk"] if dice.fault(0.02) else dice.some(list(ATTRIBUTES), 1, 2)
    return {"AttributeUpdates": {name: action(name) for name in names}}


def attributes_to_get(dice: Dice) -> Json:
    return {"AttributesToGet": ["s", "s"] if dice.fault(0.05) else dice.some([*ATTRIBUTES, "pk", "m.s"], 1, 3)}
