"""The five kinds of expressions: condition, filter, key condition, update and projection."""

import re

from . import values
from .dice import Dice
from .model import Json, Keyed
from .values import ATTRIBUTES

NESTED_PATHS = {
    "m.s": "S",
    "m.n": "N",
    "m.l": "L",
    "m.m.n": "N",
    "m.l[0]": None,
    "l[0]": None,
    "l[1]": None,
    "l[7]": None,
    "l[0].n": "N",
    "s.x": None,
}
PATHS = ATTRIBUTES | NESTED_PATHS
COMPARATORS = ["=", "<>", "<", "<=", ">", ">="]


class Expressions:
    """Writes the expressions of one request, and collects their placeholders."""

    def __init__(self, dice: Dice, table: Keyed) -> None:
        self.dice = dice
        self.table = table
        self.names: dict[str, str] = {}
        self.values: Json = {}

    def parameters(self, **expressions: str) -> Json:
        """The expressions and their placeholders."""
        dice = self.dice
        if expressions and dice.fault(0.08):
            name = dice.choice(list(expressions))
            expressions[name] = self.garbled(expressions[name])
        if dice.fault(0.01):
            self.names[dice.choice(["#unused", "unused", "#"])] = "s"
        if dice.fault(0.01) and list(expressions) != ["ProjectionExpression"]:
            self.values[dice.choice([":unused", "unused", ":"])] = {"S": "a"}
        placeholders = {"ExpressionAttributeNames": self.names, "ExpressionAttributeValues": self.values}
        return expressions | {name: defined for name, defined in placeholders.items() if defined}

    def garbled(self, expression: str) -> str:
        tokens = re.findall(r"[#:]?\w+|<>|<=|>=|\S", expression)
        at = self.dice.randrange(len(tokens))
        stray = self.dice.choice(
            ["(", ")", ",", "=", "+", ".", "!", "AND", "SET", "s", "1", "_s", "#undefined", ":undefined", "status"]
        )
        tokens[at : at + 1] = self.dice.choice([[], [stray], [stray, tokens[at]]])
        return " ".join(tokens)

    def placeholder(self, value: Json) -> str:
        name = f":v{len(self.values)}"
        self.values[name] = value
        return name

    def value(self, kind: str | None) -> str:
        return self.placeholder(values.value(self.dice, None if self.dice.fault(0.03) else kind))

    def spelled(self, path: str) -> str:
        """The path, with some names as placeholders."""

        def name(found: re.Match[str]) -> str:
            if not self.dice.chance(0.15):
                return found[0]
            self.names[f"#{found[0]}"] = found[0]
            return f"#{found[0]}"

        return re.sub("[a-z]+", name, path)

    def path(self, *kinds: str) -> str:
        """A path that usually holds one of these types."""
        if self.dice.chance(0.01):
            return self.spelled(self.dice.choice(list(self.table.key_types)))
        paths = PATHS if self.dice.chance(0.4) else ATTRIBUTES
        is_any = not kinds or self.dice.chance(0.1)
        return self.spelled(self.dice.choice([path for path, kind in paths.items() if is_any or kind in kinds]))

    def operand(self, kind: str | None) -> str:
        if self.dice.chance(0.85):
            return self.value(kind)
        return (
            self.path(*filter(None, [kind]))
            if self.dice.chance(0.2)
            else self.spelled(self.dice.choice(["x", "m.s", "m.n", "l[0]"]))
        )

    def between(self, operands: list[Json]) -> str:
        return f"{self.keyword('BETWEEN')} " + " AND ".join(map(self.placeholder, values.bounds(self.dice, operands)))

    def keyword(self, word: str) -> str:
        return word.lower() if self.dice.chance(0.1) else word

    def projection(self) -> str:
        return ", ".join(map(self.spelled, self.dice.some([*PATHS, "pk"], 1, 3)))

    def condition(self, depth: int = 0) -> str:
        dice = self.dice
        if depth == 2 or dice.chance(0.65):
            return self.predicate()
        if dice.fault(0.03):
            return f"(({self.predicate()}))"
        return dice.one(
            lambda: f"{self.condition(depth + 1)} {self.keyword(dice.choice(['AND', 'OR']))} {self.condition(depth + 1)}",
            lambda: f"({self.condition(depth + 1)} OR {self.condition(depth + 1)})",
            lambda: f"{self.keyword('NOT')} {self.predicate()}",
            lambda: f"NOT ({self.predicate()} AND {self.predicate()})",
        )

    def predicate(self) -> str:
        dice = self.dice
        if dice.fault(0.02):
            return dice.one(
                lambda: f"{dice.choice(['size', 'contains', 'unknown', 'begins_with'])}({self.path()})",
                lambda: f"attribute_exists({self.value(None)})",
                lambda: f"attribute_type({self.path()}, {self.value('S')})",
                lambda: f"attribute_exists({self.path()}) = {self.value('BOOL')}",
                lambda: f"if_not_exists({self.path()}, {self.value(None)}) = {self.value(None)}",
                lambda: f"size({self.value('S')}) = {self.value('N')}",
                lambda: f"n IN ({', '.join([self.value('N')] * 101)})",
            )
        kind, text, anything = dice.choice("SNB"), dice.choice("SB"), dice.choice(list(ATTRIBUTES))
        return dice.one(
            lambda: f"{self.spelled(anything)} {dice.choice(['=', '<>'])} {self.operand(ATTRIBUTES[anything])}",
            lambda: f"{self.path(kind)} {dice.choice(COMPARATORS)} {self.operand(kind)}",
            lambda: f"{self.value(kind)} {dice.choice(COMPARATORS)} {self.path(kind)}",
            lambda: (
                f"{self.path(kind)} {self.between([values.value(dice, None if dice.fault(0.03) else kind) for _ in range(2)])}"
            ),
            lambda: f"{self.path(kind)} BETWEEN {self.operand(kind)} AND x",
            lambda: (
                f"{self.path(kind)} {self.keyword('IN')} ({', '.join(self.operand(kind) for _ in range(dice.randint(1, 3)))})"
            ),
            lambda: f"attribute_exists({self.path()})",
            lambda: f"attribute_not_exists({self.path()})",
            lambda: f"attribute_type({self.path()}, {self.placeholder({'S': dice.choice(values.TYPES)})})",
            lambda: f"begins_with({self.path(text)}, {self.operand(text)})",
            lambda: f"contains({self.path(kind, kind + 'S', 'L')}, {self.operand(dice.choice([kind, kind, None]))})",
            lambda: f"size({self.path()}) {dice.choice(COMPARATORS)} {self.value('N')}",
        )

    def key_condition(self) -> str:
        dice = self.dice

        def key(name: str) -> str:
            return self.placeholder(values.key_value(dice, self.table, name))

        pk, (fixed, sk) = self.table.partition_key, values.queried_keys(dice, self.table)
        partition = f"{self.spelled(pk)} {dice.choice(COMPARATORS) if dice.fault(0.02) else '='} {key(pk)}"
        partition += "".join(f" AND {name} {'>' if dice.fault(0.1) else '='} {key(name)}" for name in fixed)
        if dice.fault(0.04):
            return f"{partition} {dice.choice(['AND', 'OR'])} {self.predicate()}"
        if not sk or dice.chance(0.3):
            return partition
        sort = dice.one(
            lambda: f"{self.spelled(sk)} {dice.choice(COMPARATORS)} {key(sk)}",
            lambda: f"{key(sk)} {dice.choice(COMPARATORS)} {sk}",
            lambda: f"{sk} {self.between([values.key_value(dice, self.table, sk) for _ in range(2)])}",
            lambda: f"begins_with({sk}, {key(sk)})" if self.table.key_types[sk] != "N" or dice.fault(0.3) else f"{sk} = {key(sk)}",
        )
        return dice.choice(["{0} AND {1}", "{0} AND {1}", "{1} and {0}", "({0}) AND ({1})"]).format(partition, sort)

    def update(self) -> str:
        dice = self.dice
        actions = {"SET": self.assignment, "REMOVE": self.path, "ADD": self.addition, "DELETE": self.deletion}
        clauses = dice.some(list(actions), 1, 2) if dice.chance(0.6) else ["SET"]
        if dice.fault(0.01):
            clauses.append(clauses[0])
        return " ".join(
            f"{self.keyword(clause)} {', '.join(actions[clause]() for _ in range(dice.choice([1, 1, 2])))}" for clause in clauses
        )

    def assignment(self) -> str:
        dice = self.dice

        def operand(kind: str) -> str:
            return dice.one(
                lambda: self.value(kind),
                lambda: self.path(kind),
                lambda: f"if_not_exists({self.path(kind)}, {self.operand(kind)})",
            )

        if dice.fault(0.04):
            return "x = " + dice.one(
                lambda: f"list_append(list_append(l, {self.value('L')}), {self.value('L')})",
                lambda: f"if_not_exists(x, list_append(l, {self.value('L')}))",
                lambda: f"if_not_exists(x, n + {self.value('N')})",
                lambda: f"if_not_exists({self.value('N')}, n)",
                lambda: f"n + n + {self.value('N')}",
                lambda: f"(n + {self.value('N')})",
                lambda: "size(l)",
            )
        target = dice.choice(list(PATHS))
        return dice.one(
            lambda: f"{self.spelled(target)} = {self.operand(PATHS[target])}",
            lambda: f"{self.path()} = if_not_exists({self.path()}, {operand('S')})",
            lambda: f"{self.path('N')} = {operand('N')} {dice.choice('+-')} {operand('N')}",
            lambda: f"{self.path('L')} = list_append({operand('L')}, {self.value('L')})",
            lambda: f"{self.path('L')} = list_append({self.value('L')}, {operand('L')})",
        )

    def addition(self) -> str:
        kind = self.dice.choice(["N", "SS", "NS"])
        return f"{self.path(kind)} {self.value(kind)}"

    def deletion(self) -> str:
        kind = self.dice.choice(["SS", "NS"])
        return f"{self.path(kind)} {self.value(kind)}"
