"""The types that the modules share."""

from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]

# What a server did with a request, by aspect: "outcome", "message", "state", and each member of the response.
Observation = dict[str, Any]


@dataclass(frozen=True)
class Request:
    operation: str
    body: Json
    # The tables that the request may change. Their state is compared afterwards.
    writes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Response:
    status: int
    body: Json


@dataclass(frozen=True)
class Table:
    """A table that exists throughout a run. Its keys are `pk` and, with a `sort_type`, `sk`."""

    name: str
    partition_type: str
    sort_type: str | None = None

    @property
    def key_types(self) -> dict[str, str]:
        return {"pk": self.partition_type} | ({"sk": self.sort_type} if self.sort_type else {})

    def definition(self) -> Json:
        return {
            "TableName": self.name,
            "KeySchema": [{"AttributeName": name, "KeyType": role} for name, role in zip(self.key_types, ["HASH", "RANGE"])],
            "AttributeDefinitions": [{"AttributeName": name, "AttributeType": kind} for name, kind in self.key_types.items()],
            "BillingMode": "PAY_PER_REQUEST",
        }


DATA_TABLES = {
    table.name: table
    for table in [Table("simple", "S"), Table("numbers", "S", "N"), Table("strings", "N", "S"), Table("bytes", "B", "B")]
}


def index(name: str, keys: list[str], projection: Json) -> Json:
    schema = [{"AttributeName": key, "KeyType": role} for key, role in zip(keys, ["HASH", "RANGE"])]
    return {"IndexName": name, "KeySchema": schema, "Projection": projection}


# The keys of this table's indexes. Its own keys are `pk` and `id`.
INDEXED = Table("indexed", "S", "N")
# CreateTable's parameters for every table that holds items.
DEFINITIONS = {name: table.definition() for name, table in DATA_TABLES.items()} | {
    INDEXED.name: INDEXED.definition()
    | {
        "KeySchema": index("", ["pk", "id"], {})["KeySchema"],
        "AttributeDefinitions": [*INDEXED.definition()["AttributeDefinitions"], {"AttributeName": "id", "AttributeType": "N"}],
        "GlobalSecondaryIndexes": [
            index("all", ["pk", "sk"], {"ProjectionType": "ALL"}),
            index("include", ["pk", "sk"], {"ProjectionType": "INCLUDE", "NonKeyAttributes": ["s", "m"]}),
        ],
        "LocalSecondaryIndexes": [index("local", ["pk", "sk"], {"ProjectionType": "KEYS_ONLY"})],
    }
}
# Requests create, change and delete these tables, which hold no items.
SCRATCH_TABLES = ["scratch-a", "scratch.b"]


def arn(table: str) -> str:
    return f"arn:aws:dynamodb:us-east-1:000000000000:table/{table}"


@dataclass(frozen=True)
class Difference:
    """An aspect on which the oracles agree and Forebay does not."""

    request: Request
    aspect: str
    forebay: Observation
    oracles: list[Observation]

    @property
    def ours(self) -> Any:
        return self.forebay.get(self.aspect)

    @property
    def theirs(self) -> Any:
        return self.oracles[0].get(self.aspect)
