"""Attribute values, keys and items. The pools are small, so that conditions hold and keys collide often."""

import base64
from decimal import Decimal
from typing import Any

from .dice import Dice
from .model import Json, Keyed, Table

SCALARS = {
    "S": ["", "a", "ab", "b", "B", "é𝄞", "\uffff", 'a "b"\n'],
    "N": ["0", "1", "2", "3", "-1", "1.5", "10", "-0.001"],
    "B": ["", "YQ==", "YWI=", "/w==", "AA=="],
}
UNUSUAL_NUMBERS = ["1.50", "-0", "007", "+4", ".5", "5.", "1e2", "1E-3", "9" * 38, "1e125", "1e-130", "-9.9e125"]
INVALID: list[Json] = [
    {},
    {"S": "a", "N": "1"},
    {"NULL": False},
    {"B": "not base64"},
    *({"N": text} for text in ["", "x", "1 ", "1e", "NaN", "0x1", "1e126", "1e-131", "1" * 39]),
    *({kind: []} for kind in ["SS", "NS", "BS"]),
    {"SS": ["a", "a"]},
    {"NS": ["1", "1.0"]},
    {"BS": ["YQ==", "YQ=="]},
    {"M": {"": {"S": "a"}}},
]
KEY_VALUES = {"S": ["a", "ab", "\uffff", "𝄞"], "N": ["-1", "1.5", "2", "10"], "B": ["YQ==", "YWI=", "AA==", "/w=="]}
TYPES = ["S", "N", "B", "BOOL", "NULL", "SS", "NS", "BS", "L", "M"]
# Attributes mostly have the type of their name, so that most updates apply.
ATTRIBUTES = {"s": "S", "n": "N", "b": "B", "ss": "SS", "ns": "NS", "l": "L", "m": "M", "x": None}


def value(dice: Dice, kind: str | None = None, depth: int = 0) -> Json:
    if dice.fault(0.01):
        return dice.choice(INVALID)
    kind = kind or dice.choice(TYPES if depth < 2 else TYPES[:-2])
    match kind:
        case "N" if dice.chance(0.05):
            return {kind: dice.choice(UNUSUAL_NUMBERS)}
        case "S" | "N" | "B":
            return {kind: dice.choice(SCALARS[kind])}
        case "SS" | "NS" | "BS":
            return {kind: dice.some(SCALARS[kind[0]][:4], 1, 3)}
        case "L":
            return {kind: [value(dice, None, depth + 1) for _ in range(dice.randint(0, 3))]}
        case "M":
            return {kind: {name: value(dice, ATTRIBUTES[name], depth + 1) for name in dice.some("snlm"[: 4 - depth], 0, 2)}}
        case _:
            return {kind: kind == "NULL" or dice.chance(0.5)}


def key_value(dice: Dice, table: Keyed, name: str) -> Json:
    kind = table.key_types[name]
    if dice.fault(0.02):
        return dice.choice([{kind: ""}, {kind: "1" * 2736}, {"N" if kind == "S" else "S": "1"}, {"BOOL": True}])
    return {kind: dice.choice(KEY_VALUES[kind][: None if name == list(table.key_types)[-1] else 2])}


def queried_keys(dice: Dice, table: Keyed) -> tuple[list[str], str | None]:
    """The attributes after the first that a query fixes, and the sort attribute that it may then test."""
    names = list(table.key_types)
    if len(names) <= 2:
        return [], table.sort_key
    last = dice.choice(table.sort_keys)
    return [name for name in names[1 : names.index(last)] if not dice.fault(0.1)], last


def key(dice: Dice, table: Keyed) -> Json:
    attributes = {name: key_value(dice, table, name) for name in table.key_types}
    if dice.fault(0.02):
        return dice.choice(
            [attributes | {"x": {"S": "a"}}, dict(list(attributes.items())[1:]), dict(list(attributes.items())[:-1])]
        )
    return attributes


def item(dice: Dice, table: Table) -> Json:
    attributes = key(dice, table) | {name: value(dice, ATTRIBUTES[name]) for name in dice.some(list(ATTRIBUTES), 2, 8)}
    for index in table.indexes:
        for name in index.key_types:
            if name in attributes and name not in table.key_types:
                attributes[name] = value(dice) if dice.fault(0.1) else key_value(dice, index, name)
    if dice.chance(0.03):
        # Around the borders of capacity units.
        attributes["x"] = {"S": "x" * (dice.choice([1024, 4096]) - dice.randrange(100))}
    if dice.fault(0.003):
        nested: Json = {"S": "a"}
        for _ in range(dice.randint(30, 34)):
            nested = {"L": [nested]}
        attributes["x"] = dice.choice([nested, {"S": "x" * 409_600}])
    return attributes


def bounds(dice: Dice, operands: list[Json]) -> list[Json]:
    """The operands of a BETWEEN, in ascending order unless that is the request's fault."""

    def order(operand: Json) -> Any:
        [(kind, text)] = operand.items()
        return Decimal(text) if kind == "N" else base64.b64decode(text) if kind == "B" else text.encode()

    try:
        return sorted(operands, key=order, reverse=dice.fault(0.1))
    except (ArithmeticError, AttributeError, TypeError, ValueError):  # An operand is invalid.
        return operands


def distinct(dice: Dice, table: Table, batch: list[Json]) -> list[Json]:
    """The keys or items of a batch, without repeated keys unless that is the request's fault."""
    if len(batch) > 25 or dice.fault(0.1):
        return batch
    return list({str([attributes.get(name) for name in table.key_types]): attributes for attributes in batch}.values())
