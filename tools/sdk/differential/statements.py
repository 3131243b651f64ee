"""ExecuteStatement and BatchExecuteStatement."""

import re

from . import values
from .dice import Dice
from .expressions import COMPARATORS, PATHS
from .items import batch_size, capacity, data_table, index_of, read_options
from .model import Json, Keyed, Request, Table
from .values import ATTRIBUTES


def literal(value: Json) -> str | None:
    if value in values.INVALID:
        return None
    [(kind, content)] = value.items()
    match kind:
        case "S" if len(content) < 100:
            return f"'{content}'"
        case "N" if re.fullmatch(r"-?\d{1,9}(\.\d+)?", content):
            return content
        case "BOOL" | "NULL":
            return "NULL" if kind == "NULL" else str(content).lower()
        case "SS" | "NS":
            form, parts = "<<{}>>", [literal({kind[0]: member}) for member in content]
        case "L":
            form, parts = "[{}]", [literal(element) for element in content]
        case "M":
            form, parts = "{{{}}}", [(text := literal(member)) and f"'{name}': {text}" for name, member in content.items()]
        case _:
            return None
    return form.format(", ".join(map(str, parts))) if all(parts) else None


class Statement:
    """Writes one statement from left to right, and collects its parameters."""

    def __init__(self, dice: Dice, table: Table) -> None:
        self.dice = dice
        self.table = table
        self.name = '"absent"' if dice.fault(0.01) else f'"{table.name}"'
        self.parameters: list[Json] = []

    def members(self, text: str) -> Json:
        if self.dice.fault(0.04):
            tokens = re.findall(r"""'[^']*'|"[^"]*"|[\w.]+|<<|>>|<>|<=|>=|\S""", text)
            at = self.dice.randrange(len(tokens))
            tokens[at : at + 1] = self.dice.choice([[], [self.dice.choice(["(", ")", ",", "=", "AND", "?"])]])
            text = " ".join(tokens)
        return {"Statement": text} | ({"Parameters": self.parameters} if self.parameters else {})

    def value(self, value: Json) -> str:
        """A literal or a parameter. The oracles take no parameter within a list, map or set."""
        if (text := literal(value)) and self.dice.chance(0.7):
            return text
        self.parameters.append(value)
        return "?"

    def any(self, kind: str | None) -> str:
        return self.value(values.value(self.dice, kind))

    def key(self, key: Json) -> str:
        return " AND ".join(f"{name} = {self.value(value)}" for name, value in key.items())

    def condition(self, depth: int = 0) -> str:
        dice = self.dice
        if depth < 2 and dice.chance(0.3):
            return f"{dice.choice(['', 'NOT '])}({self.condition(depth + 1)} {dice.choice(['AND', 'OR'])} {self.condition(depth + 1)})"
        path, kind = dice.choice(list(PATHS.items()))
        scalar = kind if kind in values.SCALARS else "N"
        return dice.one(
            lambda: f"{path} {dice.choice(['=', '<>'])} {self.any(kind)}",
            lambda: f"{path} {dice.choice(COMPARATORS)} {self.any(scalar)}",
            lambda: self.between(path, [values.value(dice, scalar) for _ in range(2)]),
            lambda: f"{path} IN [{self.any(scalar)}, {self.any(scalar)}]",
            lambda: f"{path} IS {dice.choice(['', 'NOT '])}{dice.choice(['MISSING', 'NULL'])}",
            lambda: f"{dice.choice(['begins_with', 'contains'])}({path}, {self.any('S')})",
            lambda: f"attribute_type({path}, '{dice.choice(values.TYPES)}')",
            lambda: f"size({path}) {dice.choice(COMPARATORS)} {dice.randrange(3)}",
        )

    def between(self, path: str, operands: list[Json]) -> str:
        return f"{path} BETWEEN " + " AND ".join(map(self.value, values.bounds(self.dice, operands)))

    def key_ranges(self, keyed: Keyed) -> str:
        dice, pk, (fixed, sk) = self.dice, keyed.partition_key, values.queried_keys(self.dice, keyed)

        def of(name: str) -> str:
            return self.value(values.key_value(dice, keyed, name))

        choices = {str(value): value for value in [values.key_value(dice, keyed, pk) for _ in range(2)]}.values()
        text = dice.one(lambda: f"{pk} = {of(pk)}", lambda: f"{pk} IN [{', '.join(map(self.value, choices))}]")
        text += "".join(f" AND {name} = {of(name)}" for name in fixed)
        if sk and dice.chance(0.6):
            text += " AND " + dice.one(
                lambda: f"{sk} {dice.choice(COMPARATORS)} {of(sk)}",
                lambda: self.between(sk, [values.key_value(dice, keyed, sk) for _ in range(2)]),
            )
        return text

    def where(self, keys: str) -> str:
        return f"WHERE {keys}" + (f" AND {self.condition()}" if self.dice.chance(0.4) else "")

    def columns(self) -> str:
        by_name = {path.rpartition(".")[2]: path for path in self.dice.some(["pk", *PATHS], 1, 3)}
        return "*" if self.dice.chance(0.6) else ", ".join(by_name.values())

    def select_item(self, item: Json, may_filter: bool = True) -> str:
        key = self.key(self.key_of(item))
        return f"SELECT {self.columns()} FROM {self.name} " + (self.where(key) if may_filter else f"WHERE {key}")

    def select(self) -> str:
        dice, index = self.dice, index_of(self.dice, self.table)
        text = f"SELECT {self.columns()} FROM {self.name}" + (f'."{index.name}"' if index else "")
        if dice.chance(0.3):
            return f"{text} WHERE {self.condition()}"
        text += " " + self.where(self.key_ranges(index or self.table))
        if not index and self.table.sort_key and dice.chance(0.3):
            text += " ORDER BY " + ", ".join(f"{name} {dice.choice(['ASC', 'DESC'])}" for name in self.table.key_types)
        return text

    def key_of(self, item: Json) -> Json:
        return {name: value for name, value in item.items() if name in self.table.key_types}

    def action(self, name: str) -> str:
        dice, kind = self.dice, ATTRIBUTES[name]
        special = {
            "N": lambda: f"SET n = n {dice.choice('+-')} {self.any('N')}",
            "L": lambda: f"SET l = list_append(l, {self.any('L')})",
            "M": lambda: f"SET m.s = {self.any('S')}",
            "SS": lambda: f"SET ss = {dice.choice(['set_add', 'set_delete'])}(ss, {self.any('SS')})",
        }
        if kind in special and dice.chance(0.6):
            return special[kind]()
        return f"REMOVE {name}" if dice.chance(0.3) else f"SET {name} = {self.any(kind)}"

    def write(self, item: Json, may_return: bool = True) -> str:
        dice = self.dice
        if dice.chance(0.3):
            entries = ", ".join(f"'{name}': {self.value(value)}" for name, value in item.items())
            return f"INSERT INTO {self.name} VALUE {{{entries}}}"
        returned = ["ALL OLD", "ALL NEW", "MODIFIED OLD", "MODIFIED NEW"]
        if dice.chance(0.25):
            text, returned = f"DELETE FROM {self.name}", returned if dice.fault(0.05) else returned[:1]
        else:
            text = f"UPDATE {self.name} " + " ".join(map(self.action, dice.some(list(ATTRIBUTES), 1, 3)))
        text += " " + self.where(self.key(self.key_of(item)))
        return text + (f" RETURNING {dice.choice(returned)} *" if may_return and dice.chance(0.6) else "")


def failure_option(dice: Dice) -> Json:
    return dice.optional(0.15, ReturnValuesOnConditionCheckFailure=["ALL_OLD", "NONE"])


def execute_select(dice: Dice) -> Request:
    table = data_table(dice)
    statement = Statement(dice, table)
    body = statement.members(dice.one(statement.select, statement.select, lambda: statement.select_item(values.key(dice, table))))
    body |= dice.optional(0.3, Limit=[1, 2, 3, 100]) | dice.optional(0.2, ConsistentRead=[True, False])
    return Request("ExecuteStatement", body | capacity(dice))


def execute_write(dice: Dice) -> Request:
    table = data_table(dice)
    statement = Statement(dice, table)
    body = statement.members(statement.write(values.item(dice, table)))
    return Request("ExecuteStatement", body | failure_option(dice) | capacity(dice), (table.name,))


def batch_execute_statement(dice: Dice) -> Request:
    table, is_write = data_table(dice), dice.chance(0.6)

    def member(item: Json) -> Json:
        statement = Statement(dice, table)
        if is_write != dice.fault(0.02):
            return statement.members(statement.write(item)) | failure_option(dice)
        return statement.members(statement.select_item(item, dice.fault(0.05))) | read_options(dice)

    items = values.distinct(dice, table, [values.item(dice, table) for _ in range(batch_size(dice, 25))])
    return Request("BatchExecuteStatement", {"Statements": list(map(member, items))} | capacity(dice), (table.name,))


# With their weights.
GENERATORS = {execute_select: 80, execute_write: 80, batch_execute_statement: 40}
