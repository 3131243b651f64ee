"""The types that the modules share."""

from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]

# What a server did with a request, by aspect: "outcome", "message", "state", and each member of the response.
Observation = dict[str, Any]

# What an index with the projection type INCLUDE holds beside the keys.
INCLUDED = ("m", "x")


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
class Keyed:
    """A table or an index."""

    name: str
    # The type of each key attribute, the partition key first.
    key_types: dict[str, str]
    # Only a global index has more than one.
    partition_attributes: int = field(default=1, kw_only=True)

    @property
    def partition_key(self) -> str:
        return next(iter(self.key_types))

    @property
    def sort_key(self) -> str | None:
        return [*self.sort_keys, None][0]

    @property
    def sort_keys(self) -> list[str]:
        return list(self.key_types)[self.partition_attributes :]

    def key_schema(self) -> list[Json]:
        return [{"AttributeName": name, "KeyType": "RANGE" if name in self.sort_keys else "HASH"} for name in self.key_types]


@dataclass(frozen=True)
class Index(Keyed):
    projection_type: str
    is_local: bool = False

    @property
    def may_repeat_keys(self) -> bool:
        return not {"pk", "sk"} <= set(self.key_types)

    def definition(self) -> Json:
        included = {"NonKeyAttributes": list(INCLUDED)} if self.projection_type == "INCLUDE" else {}
        projection = {"ProjectionType": self.projection_type} | included
        return {"IndexName": self.name, "KeySchema": self.key_schema(), "Projection": projection}


@dataclass(frozen=True)
class Table(Keyed):
    """Its keys are `pk` and, optionally, `sk`."""

    indexes: tuple[Index, ...] = ()
    stream_view: str | None = None

    @property
    def index_key_types(self) -> dict[str, str]:
        return {name: kind for index in self.indexes for name, kind in index.key_types.items() if name not in self.key_types}

    def definition(self) -> Json:
        body: Json = {
            "TableName": self.name,
            "KeySchema": self.key_schema(),
            "AttributeDefinitions": attribute_definitions(self.key_types | self.index_key_types),
            "BillingMode": "PAY_PER_REQUEST",
        }
        for index in self.indexes:
            body.setdefault("LocalSecondaryIndexes" if index.is_local else "GlobalSecondaryIndexes", []).append(index.definition())
        if self.stream_view:
            body["StreamSpecification"] = {"StreamEnabled": True, "StreamViewType": self.stream_view}
        return body


def attribute_definitions(types: dict[str, str]) -> list[Json]:
    return [{"AttributeName": name, "AttributeType": kind} for name, kind in types.items()]


# These tables exist throughout a run.
DATA_TABLES = {
    table.name: table
    for table in [
        Table("simple", {"pk": "S"}),
        Table("numbers", {"pk": "S", "sk": "N"}),
        Table("strings", {"pk": "N", "sk": "S"}),
        Table("bytes", {"pk": "B", "sk": "B"}),
        Table(
            "global",
            {"pk": "S"},
            (Index("by-s-n", {"s": "S", "n": "N"}, "ALL"), Index("by-b", {"b": "B"}, "INCLUDE")),
            "NEW_AND_OLD_IMAGES",
        ),
        Table(
            "several",
            {"pk": "S", "sk": "N"},
            (
                Index("two-two", {"pk": "S", "s": "S", "b": "B", "sk": "N"}, "ALL", partition_attributes=2),
                Index("one-three", {"pk": "S", "n": "N", "s": "S", "sk": "N"}, "INCLUDE"),
            ),
        ),
        Table(
            "local",
            {"pk": "S", "sk": "N"},
            (
                Index("by-s", {"pk": "S", "s": "S"}, "INCLUDE", is_local=True),
                Index("by-b", {"pk": "S", "b": "B"}, "ALL", is_local=True),
                Index("inverted", {"sk": "N", "pk": "S"}, "KEYS_ONLY"),
            ),
            "NEW_AND_OLD_IMAGES",
        ),
    ]
}
# Requests create, change and delete these tables, which hold no items.
SCRATCH_TABLES = ["scratch-a", "scratch.b"]


def index_read_by(body: Json) -> Index | None:
    table = DATA_TABLES.get(str(body.get("TableName")).rpartition("/")[2])
    return next((index for index in table.indexes if index.name == body.get("IndexName")), None) if table else None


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
