"""Walks botocore's service model: each operation, parameter and response field is served, or on the manual's list."""

import json
import re
import shutil
import time
import unittest
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import botocore.session
from model_tour import tour
from support import Dev, dev_directory

ROOT = Path(__file__).resolve().parents[2]
MODELS = [botocore.session.get_session().get_service_model(it) for it in ["dynamodb", "dynamodbstreams"]]
OPERATIONS = {name: model.operation_model(name) for model in MODELS for name in model.operation_names}
TABLE_ARN = "arn:aws:dynamodb:us-east-1:000000000000:table/absent"
ARNS = {"BackupArn": "/backup/01700000000000-0123abcd", "StreamArn": "/stream/2026-01-01T00:00:00.000"}
# Response fields that need a split, a second region or a fault, by the test that provokes them.
TESTED_ELSEWHERE = {
    "core/dynamodb/src/tests/indexes.rs": "GlobalSecondaryIndexDescription.Backfilling VectorIndexDescription.Backfilling",
    "core/dynamodb/src/tests/streams.rs": "Shard.ParentShardId SequenceNumberRange.EndingSequenceNumber",
    "core/dynamodb/src/tests/replies.rs": "ReplicaDescription.ReplicaStatusDescription",
    "tools/sdk/clients/test_migration.py": "ExportDescription.S3SseAlgorithm",
    "tools/sdk/test_streams.py": "Record.userIdentity Identity.PrincipalId Identity.Type",
    "tools/sdk/test_global_tables.py": "TableDescription.GlobalTableVersion TableDescription.Replicas "
    "ReplicaDescription.RegionName ReplicaDescription.ReplicaStatus ReplicaDescription.ReplicaArn",
}
ALWAYS_EMPTY = ("ContributorInsightsSummaries", "KinesisDataStreamDestinations", "GlobalTables")


def listed(heading):
    """The names in the first column of one of the manual's tables, with their reasons."""
    section = (ROOT / "tools/docs/reference/dynamodb-coverage.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (`.+?) \| (.+) \|$", section, re.MULTILINE)
    return {name: reason for names, reason in rows for name in re.findall("`(.+?)`", names)}


def element(shape):
    """The shape inside lists and maps."""
    return element(shape.member) if shape.type_name == "list" else element(shape.value) if shape.type_name == "map" else shape


def walk(shape, names, path=()):
    """Each member below a shape: its path, its name with its structure's, and its entry in `names`, if any."""
    shape = shape and element(shape)
    if not shape or shape.type_name != "structure" or shape.name == "AttributeValue":
        return
    for name, member in shape.members.items():
        entry = next((it for it in [f"{shape.name}.{name}", name] if it in names), None)
        yield (*path, name), f"{shape.name}.{name}", entry
        if not entry:
            yield from walk(member, names, (*path, name))


def sample(shape, name="", path=(), leaf=None):
    """A value with the required members and those on `path`. That path ends in `leaf`, or else in another sample."""
    if leaf is not None and not path:
        return leaf(shape)
    match shape.type_name:
        case "structure" if shape.name == "AttributeValue":
            return {"S": "a"}
        case "structure":
            value = {it: sample(shape.members[it], it) for it in shape.required_members}
            if "KeySchema" in shape.members and "AttributeDefinitions" in shape.members:
                value |= {it: sample(shape.members[it]) for it in ["KeySchema", "AttributeDefinitions"]}
            return value | {it: sample(shape.members[it], it, path[1:], leaf) for it in path[:1]}
        case "list":
            return [sample(shape.member, name, path, leaf)]
        case "map":
            return {"absent": sample(shape.value, name, path, leaf)}
        case "string" if name.endswith("Arn"):
            return TABLE_ARN + ARNS.get(name, "")
        case "string":
            return shape.enum[0] if shape.enum else "absent".ljust(shape.metadata.get("min", 0), "0")
        case kind:
            return True if kind == "boolean" else 1


def fields(shape, value):
    """The members that a response has. One that the model lacks is a KeyError."""
    if shape.type_name == "structure":
        for name, member in value.items():
            # DynamoDB returns it too, although its model lacks it.
            if name == "TableThroughputModeSummary":
                continue
            yield f"{shape.name}.{name}"
            yield from fields(shape.members[name], member)
    elif shape.type_name in ("list", "map"):
        inner, members = (shape.member, value) if shape.type_name == "list" else (shape.value, value.values())
        for member in members:
            yield from fields(inner, member)


class Model(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        archive = dev_directory()
        cls.addClassCleanup(shutil.rmtree, archive, ignore_errors=True)
        cls.bucket = Path(dev_directory())
        cls.addClassCleanup(shutil.rmtree, cls.bucket, ignore_errors=True)
        cls.dev = Dev("--nodes", "1", "--archive", archive, "--allow-bucket", cls.bucket)
        cls.addClassCleanup(cls.dev.remove)
        cls.served = {name: it for name, it in OPERATIONS.items() if name not in listed("Operations")}

    def setUp(self):
        self.connection = HTTPConnection(urlsplit(self.dev.url).netloc, timeout=120)
        self.addCleanup(self.connection.close)

    def send(self, operation, body):
        """The error's type, or an empty one, and the response."""
        target = f"{OPERATIONS[operation].metadata['targetPrefix']}.{operation}"
        for _ in range(100):
            self.connection.request("POST", "/", json.dumps(body), {"X-Amz-Target": target})
            response = self.connection.getresponse()
            answer = json.load(response)
            if response.status != 503:
                break
            time.sleep(0.2)
        return answer.get("__type", "").rpartition("#")[2], answer

    def test_each_operation_is_served_or_listed(self):
        unknown = {name for name in OPERATIONS if self.send(name, {})[0] == "UnknownOperationException"}
        self.assertEqual(unknown, set(listed("Operations")))

    def test_each_parameter_is_read_or_listed_and_rejected(self):
        names, used, wrong = listed("Parameters"), set(), []
        mistyped = lambda shape: 7 if shape.type_name == "boolean" else True
        for name, operation in self.served.items():
            for path, _, entry in walk(operation.input_shape, names):
                # Only code that reads a member notices its wrong JSON type.
                error, answer = self.send(name, sample(operation.input_shape, "", path, None if entry else mistyped))
                if not ("Forebay does not support" in str(answer) if entry else error == "SerializationException"):
                    wrong.append(f"{name} {'.'.join(path)}: {answer}")
                used.add(entry)
        self.assertFalse(wrong, "\n".join(wrong))
        self.assertEqual(set(names) - used, set())

    def test_each_response_field_is_returned_or_listed(self):
        names, seen = listed("Response fields"), set()

        def call(operation, **body):
            error, answer = self.send(operation, body)
            self.assertEqual(error, "", (operation, answer))
            if shape := OPERATIONS[operation].output_shape:
                seen.update(fields(shape, answer))
            return answer

        tour(call, self.bucket.name)
        for file, members in TESTED_ELSEWHERE.items():
            text = (ROOT / file).read_text()
            seen.update(it for it in members.split() if f'"{it.partition(".")[2]}"' in text)
        found = [it for operation in self.served.values() for it in walk(operation.output_shape, names)]
        # The unprocessed part of a batch repeats the request.
        found = [it for it in found if len(it[0]) == 1 or not it[0][0].startswith(("Unprocessed", *ALWAYS_EMPTY))]
        absent = {field for _, field, _ in found if field not in seen}
        self.assertEqual(absent, {field for _, field, entry in found if entry})
        self.assertEqual(set(names) - {entry for _, _, entry in found}, set())
