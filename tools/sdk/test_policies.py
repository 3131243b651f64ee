"""IAM policies and temporary credentials, with the manual's own policies."""

import base64
import functools
import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

import boto3
from botocore import UNSIGNED, xform_name
from botocore.config import Config
from botocore.exceptions import ClientError
from stored import FAKETIME
from support import CLIENTS, ONCE, Case, Dev, definition, dev_directory, eventually, forebay
from test_indexes import attributes, index
from test_model import OPERATIONS, listed, sample
from test_production import Cluster, error_of

DOCS = Path(__file__).resolve().parents[1] / "docs/operate"
ARN = "arn:aws:dynamodb:eu-west-1:000000000000:table/orders"
ISSUER, SUBJECT = "https://id.example.com", "system:serviceaccount:shop:web"
TABLE = {"TableName": "orders"}
DENIED = "AccessDeniedException"
# The Python half of the test of the default chains.
READER = """
import json, sys, boto3
session = boto3.Session()
client = session.client("dynamodb")
for line in sys.stdin:
    item = client.get_item(**json.loads(line))["Item"]
    print(json.dumps([session.get_credentials().access_key, item]), flush=True)
"""


def in_manual(page: str) -> list[str]:
    return re.findall(r"```json\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)


def key(tenant: str) -> dict:
    return {"pk": {"S": tenant}, "sk": {"N": "1"}}


def read(tenant: str, name: str = "price") -> dict:
    return TABLE | {"Key": key(tenant), "ProjectionExpression": name}


def on_items(tenant: str, name: str) -> dict[str, list[dict]]:
    """The requests that the tenant policy allows for a tenant's own key and attributes, by operation."""
    update = TABLE | {"Key": key(tenant), "UpdateExpression": f"SET note = {name}"}
    check = TABLE | {"Key": key(tenant), "ConditionExpression": f"attribute_exists({name})"}
    query = TABLE | {"KeyConditionExpression": "pk = :k", "ExpressionAttributeValues": {":k": {"S": tenant}}}
    where = f"WHERE pk = '{tenant}' AND sk = 1"
    texts = [f"SELECT {name} FROM orders {where}", f"UPDATE orders SET note = {name} {where}"]
    statements = [{"Statement": text} for text in texts]
    return {
        "GetItem": [read(tenant, name), TABLE | {"Key": key(tenant), "AttributesToGet": [name]}],
        "BatchGetItem": [{"RequestItems": {"orders": {"Keys": [key(tenant)], "ProjectionExpression": name}}}],
        "Query": [
            query | {"ProjectionExpression": name},
            query | {"Select": "COUNT", "FilterExpression": f"{name} > note"},
        ],
        "UpdateItem": [update | {"ReturnValues": "UPDATED_NEW"}],
        "TransactGetItems": [{"TransactItems": [{"Get": read(tenant, name)}]}],
        "TransactWriteItems": [{"TransactItems": [it]} for it in [{"Update": update}, {"ConditionCheck": check}]],
        "ExecuteStatement": [*statements, {"Statement": f"SELECT {name} FROM orders WHERE pk IN ['acme', '{tenant}']"}],
        "BatchExecuteStatement": [{"Statements": [it]} for it in statements],
        "ExecuteTransaction": [{"TransactStatements": [it]} for it in statements],
    }


def beyond_the_policy(stream: str, iterator: str) -> dict[str, list[dict]]:
    """Valid requests that the tenant policy denies, by operation."""
    own, resource, backup = key("acme"), {"ResourceArn": ARN}, {"BackupArn": f"{ARN}/backup/01700000000000-0123abcd"}
    query = TABLE | {"KeyConditionExpression": "pk = :k", "ExpressionAttributeValues": {":k": {"S": "acme"}}}
    failing = TABLE | {
        "Key": own,
        "ConditionExpression": "price < note",
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
    }
    where, bucket = "WHERE pk = 'acme' AND sk = 1", {"S3Bucket": "bucket"}
    texts = [
        f"SELECT * FROM orders {where}",
        f"DELETE FROM orders {where}",
        "INSERT INTO orders VALUE {'pk': 'acme', 'sk': 2}",
    ]
    statements = [{"Statement": text} for text in texts]
    scans = [{"Statement": f"SELECT price FROM orders {it}"} for it in ["", "WHERE pk = 'acme' OR sk = 1"]]
    by_name = """DeleteTable DescribeTable DescribeTimeToLive DescribeContinuousBackups DescribeContributorInsights
        DescribeKinesisStreamingDestination ListBackups ListContributorInsights ListStreams"""
    return {
        **{name: [TABLE] for name in by_name.split()},
        **{name: [{}] for name in ["DescribeEndpoints", "DescribeLimits", "ListGlobalTables", "ListTables"]},
        **{name: [resource] for name in ["GetResourcePolicy", "DeleteResourcePolicy", "ListTagsOfResource"]},
        **{name: [backup] for name in ["DescribeBackup", "DeleteBackup"]},
        **{name: [{}, {"TableArn": ARN}] for name in ["ListExports", "ListImports"]},
        "GetItem": [TABLE | {"Key": own}],
        "BatchGetItem": [{"RequestItems": {"orders": {"Keys": [own]}}}],
        "Query": [query, query | {"IndexName": "by-sort", "ProjectionExpression": "price"}],
        "Scan": [TABLE | {"ProjectionExpression": "price"}],
        "SearchVectors": [TABLE | {"IndexName": "by-sort", "SearchVector": [{"N": "1"}], "TopK": 1}],
        "PutItem": [TABLE | {"Item": own}],
        "DeleteItem": [TABLE | {"Key": own}],
        "UpdateItem": [TABLE | {"Key": own, "ReturnValues": "ALL_NEW"}, failing],
        "BatchWriteItem": [{"RequestItems": {"orders": [{"DeleteRequest": {"Key": own}}]}}],
        "TransactGetItems": [{"TransactItems": [{"Get": TABLE | {"Key": own}}]}],
        "TransactWriteItems": [
            {"TransactItems": [it]} for it in [{"ConditionCheck": failing}, {"Put": TABLE | {"Item": own}}]
        ],
        "ExecuteStatement": [
            *statements,
            *scans,
            {"Statement": f"UPDATE orders SET note = 1 {where} RETURNING ALL NEW *"},
        ],
        "BatchExecuteStatement": [{"Statements": [it]} for it in statements],
        "ExecuteTransaction": [{"TransactStatements": [it]} for it in statements],
        "CreateTable": [definition("other")],
        "UpdateTable": [
            TABLE | {"DeletionProtectionEnabled": True},
            TABLE | {"ReplicaUpdates": [{"Create": {"RegionName": "us"}}]},
        ],
        "UpdateTimeToLive": [TABLE | {"TimeToLiveSpecification": {"Enabled": True, "AttributeName": "price"}}],
        "UpdateContinuousBackups": [
            TABLE | {"PointInTimeRecoverySpecification": {"PointInTimeRecoveryEnabled": False}}
        ],
        "UpdateContributorInsights": [TABLE | {"ContributorInsightsAction": "DISABLE"}],
        "TagResource": [resource | {"Tags": [{"Key": "a", "Value": "b"}]}],
        "UntagResource": [resource | {"TagKeys": ["a"]}],
        "PutResourcePolicy": [resource | {"Policy": table_policy("Deny", "*")}],
        "CreateBackup": [TABLE | {"BackupName": "mine"}],
        "RestoreTableFromBackup": [backup | {"TargetTableName": "other"}],
        "RestoreTableToPointInTime": [
            {"SourceTableName": "orders", "TargetTableName": "other", "UseLatestRestorableTime": True}
        ],
        "ExportTableToPointInTime": [bucket | {"TableArn": ARN}],
        "ImportTable": [
            {"S3BucketSource": bucket, "InputFormat": "CSV", "TableCreationParameters": definition("other")}
        ],
        "DescribeExport": [{"ExportArn": f"{ARN}/export/01700000000000-0123abcd"}],
        "DescribeImport": [{"ImportArn": f"{ARN}/import/01700000000000-0123abcd"}],
        "DescribeStream": [{"StreamArn": stream}],
        "GetShardIterator": [{"StreamArn": stream, "ShardId": "s" * 30, "ShardIteratorType": "TRIM_HORIZON"}],
        "GetRecords": [{"ShardIterator": iterator}],
    }


def table_policy(effect: str, principal: str) -> str:
    statement = {"Effect": effect, "Principal": {"AWS": principal}, "Action": "dynamodb:GetItem", "Resource": "*"}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*words: str, data: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *words], input=data, capture_output=True, check=True).stdout


class IssuerKey:
    """An RSA key of the OIDC issuer."""

    def __init__(self, directory: str, name: str) -> None:
        self.name, self.file = name, f"{directory}/{name}.key"
        openssl("genrsa", "-out", self.file, "2048")
        modulus = bytes.fromhex(openssl("rsa", "-in", self.file, "-noout", "-modulus").decode().partition("=")[2])
        self.keys = json.dumps(
            {"keys": [{"kty": "RSA", "kid": name, "use": "sig", "n": encoded(modulus), "e": "AQAB"}]}
        )

    def token(self, later_seconds: int = 0) -> str:
        claims = {"iss": ISSUER, "sub": SUBJECT, "aud": ["forebay"], "exp": int(time.time()) + later_seconds + 600}
        message = ".".join(encoded(json.dumps(it).encode()) for it in [{"alg": "RS256", "kid": self.name}, claims])
        return f"{message}.{encoded(openssl('dgst', '-sha256', '-sign', self.file, data=message.encode()))}"


class Site(Cluster):
    """A cluster with the manual's table, tenant policy and roles, and an issuer that serves its keys over HTTPS."""

    def __init__(self) -> None:
        super().__init__()
        self.owner = self.client(self.root)
        settings = {
            "AttributeDefinitions": attributes("pk", "sk"),
            "GlobalSecondaryIndexes": [index("by-sort", ["pk"])],
            "StreamSpecification": {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"},
        }
        self.owner.create_table(**definition("orders", "N", **settings))
        self.owner.get_waiter("table_exists").wait(**TABLE, WaiterConfig={"Delay": 1, "MaxAttempts": 120})
        for tenant in ["acme", "zeta"]:
            self.owner.put_item(**TABLE, Item=key(tenant) | {"price": {"N": "5"}, "margin": {"N": "2"}})
        self.run("policies", "put", "tenant", self.file("tenant.json", in_manual("policies.md")[1]))
        self.issuer_key = IssuerKey(self.directory, "first")
        self.run("issuers", "put", ISSUER, "--keys-url", self.serve_keys(), "--keys-ca", self.bundle)
        trust = self.file("trust.json", in_manual("temporary-credentials.md")[0])
        self.role = self.run(
            "roles", "put", "shop", "--trust", trust, "--policy", "tenant", "--tag", "tenant=acme"
        ).strip()

    def run(self, *words: str) -> str:
        return self.admin(*words, "--node", self.nodes[0].ready["native"])

    def file(self, name: str, text: str) -> str:
        Path(self.directory, name).write_text(text)
        return f"{self.directory}/{name}"

    def new_key(self, name: str, *options: str) -> dict:
        made = json.loads(self.keys("create", name, *options, "--json"))
        eventually(lambda: error_of(self.client(made, service="sts").get_caller_identity) is None)
        return made

    def session(self, response: dict, router: Any = None) -> Any:
        names = {
            "AccessKeyId": "aws_access_key_id",
            "SecretAccessKey": "aws_secret_access_key",
            "SessionToken": "aws_session_token",
        }
        credentials = {name: response["Credentials"][member] for member, name in names.items()}
        return boto3.client(
            "dynamodb", endpoint_url=(router or self.https).ready["dynamodb"], verify=self.bundle, **credentials
        )

    def serve_keys(self) -> str:
        site = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = site.issuer_key.keys.encode()
                self.wfile.write(
                    b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (len(body), body)
                )

        server, context = HTTPServer(("127.0.0.1", 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.bundle, f"{self.directory}/api.key")
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        unittest.addModuleCleanup(server.server_close)
        unittest.addModuleCleanup(server.shutdown)
        return f"https://127.0.0.1:{server.server_port}/keys"


shared = functools.cache(Site)


def denial_of(call: Callable, body: dict) -> str | None:
    """The call's error, or DENIED if its only PartiQL statement is denied."""
    try:
        response = call(**body)
        code, members = None, [it.get("Error", {}) for it in response["Responses"]] if "Statements" in body else []
    except ClientError as error:
        code, members = error.response["Error"]["Code"], error.response.get("CancellationReasons", [])
    return DENIED if [it.get("Code") for it in members] == ["AccessDenied"] else code


def becomes(code: str | None, call: Callable, **parameters: Any) -> None:
    eventually(lambda: error_of(lambda: call(**parameters)) == code)


class Policies(Case):
    def setUp(self) -> None:
        self.site = shared()

    def test_a_tenant_reaches_nothing_else_by_any_operation_of_the_model(self) -> None:
        site, config = self.site, Config(parameter_validation=False)
        tenant = site.new_key("acme", "--policy", "tenant", "--tag", "tenant=acme")
        clients = [site.client(tenant, config=config, service=it) for it in ["dynamodb", "dynamodbstreams"]]
        stream, streams = (
            site.owner.describe_table(**TABLE)["Table"]["LatestStreamArn"],
            site.client(site.root, service="dynamodbstreams"),
        )
        eventually(lambda: streams.describe_stream(StreamArn=stream)["StreamDescription"]["Shards"])
        shard = streams.describe_stream(StreamArn=stream)["StreamDescription"]["Shards"][0]["ShardId"]
        iterator = streams.get_shard_iterator(StreamArn=stream, ShardId=shard, ShardIteratorType="TRIM_HORIZON")[
            "ShardIterator"
        ]

        def outcomes(requests: dict[str, list[dict]]) -> Iterator[tuple]:
            for operation, bodies in requests.items():
                call = next(getattr(it, xform_name(operation)) for it in clients if hasattr(it, xform_name(operation)))
                yield from ((operation, body, denial_of(call, body)) for body in bodies)

        denied = beyond_the_policy(stream, iterator)
        unserved = dict.fromkeys(listed("Operations"), "UnknownOperationException")
        unserved |= dict.fromkeys(
            ["DescribeGlobalTable", "DescribeGlobalTableSettings"], "GlobalTableNotFoundException"
        )
        self.assertEqual(set(denied) | set(unserved), set(OPERATIONS), "each operation needs a request here")
        self.assertEqual([it for it in outcomes(on_items("acme", "price")) if it[2]], [])
        for requests in [on_items("zeta", "price"), on_items("acme", "margin"), denied]:
            self.assertEqual([it for it in outcomes(requests) if it[2] != DENIED], [])
        samples = {name: [sample(OPERATIONS[name].input_shape)] for name in unserved}
        self.assertEqual({name: code for name, _, code in outcomes(samples)}, unserved)
        self.assertNotIn("note", site.owner.get_item(**TABLE, Key=key("zeta"), ConsistentRead=True)["Item"])

        command, *expected = re.search(r"```console\n(.*?)```", (DOCS / "policies.md").read_text(), re.DOTALL)[
            1
        ].splitlines()
        self.assertEqual(site.run(*command.split()[3:]).splitlines(), expected)

    def test_policies_change_online_and_see_the_connection(self) -> None:
        site = self.site
        made = site.new_key("reports", "--read", "*")
        secure, plain = site.client(made), site.client(made, site.http)
        for condition, denied in [
            ({"Bool": {"aws:SecureTransport": False}}, plain),
            ({"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}, secure),
        ]:
            text = json.dumps({"Statement": {"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": condition}})
            becomes(None, secure.get_item, **read("zeta"))
            site.run("policies", "put", "guard", site.file("guard.json", text))
            site.run("policies", "attach", "guard", "--key", "reports")
            becomes(DENIED, denied.get_item, **read("zeta"))
        self.assertIn("read *; policies guard", site.keys("list"))
        site.run("policies", "detach", "guard", "--key", "reports")
        site.run("policies", "delete", "guard")
        becomes(None, plain.get_item, **read("zeta"))

    def test_a_deleted_tables_stream_stays_under_its_last_policy_and_tags(self) -> None:
        site, owner = self.site, self.site.owner
        condition = {"StringEquals": {"aws:ResourceTag/team": "old"}}
        by_tag = {"Statement": {"Effect": "Allow", "Action": "dynamodb:*", "Resource": "*", "Condition": condition}}
        site.run("policies", "put", "old-team", site.file("old-team.json", json.dumps(by_tag)))
        keys = {name: site.new_key(f"heir-{name}", "--read", "none") for name in ["old", "new"]}
        keys["tagged"] = site.new_key("heir-tagged", "--policy", "old-team")
        clients = {name: site.client(made, service="dynamodbstreams") for name, made in keys.items()}
        stream, arns = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}, {}
        for team in ["old", "new"]:
            if arns:
                owner.delete_table(TableName="heirs")
            owner.create_table(**definition("heirs", StreamSpecification=stream, Tags=[{"Key": "team", "Value": team}]))
            owner.get_waiter("table_exists").wait(TableName="heirs", WaiterConfig={"Delay": 1, "MaxAttempts": 120})
            arns[team] = owner.describe_table(TableName="heirs")["Table"]["LatestStreamArn"]
            principal = {"AWS": f"arn:aws:iam::000000000000:user/heir-{team}"}
            actions = [f"dynamodb:{it}" for it in ["DescribeStream", "GetShardIterator", "GetRecords"]]
            allow = {"Statement": {"Effect": "Allow", "Principal": principal, "Action": actions, "Resource": "*"}}
            owner.put_resource_policy(ResourceArn=arns[team], Policy=json.dumps(allow))
            becomes(None, clients[team].describe_stream, StreamArn=arns[team])

        shard = clients["old"].describe_stream(StreamArn=arns["old"])["StreamDescription"]["Shards"][0]["ShardId"]
        start = {"StreamArn": arns["old"], "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON"}
        iterator = clients["old"].get_shard_iterator(**start)["ShardIterator"]
        for name, of_old, of_new in [("old", None, DENIED), ("tagged", None, DENIED), ("new", DENIED, None)]:
            calls = [
                functools.partial(clients[name].get_shard_iterator, **start),
                functools.partial(clients[name].get_records, ShardIterator=iterator),
                functools.partial(clients[name].describe_stream, StreamArn=arns["new"]),
            ]
            self.assertEqual([error_of(it) for it in calls], [of_old, of_old, of_new], name)

    def test_a_resource_policy_has_revisions_and_binds_to_its_table_and_principals(self) -> None:
        site, owner, arn = self.site, self.site.owner, {"ResourceArn": ARN.replace("orders", "shared")}
        guest, item = (
            site.client(site.new_key("guest", "--read", "none")),
            {"TableName": "shared", "Key": {"pk": {"S": "a"}}},
        )
        allow = table_policy("Allow", "arn:aws:iam::000000000000:user/guest")
        self.fails(
            "ValidationException",
            "user/nobody",
            owner.create_table,
            **definition("shared", ResourcePolicy=allow.replace("guest", "nobody")),
        )
        owner.create_table(**definition("shared", ResourcePolicy=allow))
        becomes(None, guest.get_item, **item)
        first = owner.get_resource_policy(**arn)
        self.assertEqual(json.loads(first["Policy"]), json.loads(allow))
        self.fails(DENIED, "dynamodb:DeleteResourcePolicy", guest.delete_resource_policy, **arn)
        site.keys("revoke", "guest")
        guest = site.client(site.new_key("guest", "--read", "none"))
        self.fails(DENIED, "no identity-based policy", guest.get_item, **item)
        deny = arn | {"Policy": table_policy("Deny", "*")}
        self.fails("PolicyNotFoundException", "", owner.put_resource_policy, **deny, ExpectedRevisionId="NO_POLICY")
        second = owner.put_resource_policy(**deny, ExpectedRevisionId=first["RevisionId"])["RevisionId"]
        becomes(DENIED, owner.get_item, **item)
        self.fails(
            "PolicyNotFoundException", "", owner.delete_resource_policy, **arn, ExpectedRevisionId=first["RevisionId"]
        )
        self.assertEqual(owner.delete_resource_policy(**arn, ExpectedRevisionId=second)["RevisionId"], second)
        self.fails("PolicyNotFoundException", "policy", owner.get_resource_policy, **arn)
        owner.put_resource_policy(**deny)
        owner.delete_table(TableName="shared")
        becomes("ResourceNotFoundException", owner.get_resource_policy, **arn)
        owner.create_table(**definition("shared"))
        becomes(None, owner.get_item, **item)

    def test_a_tables_tags_decide_from_its_creation_on_and_change_online(self) -> None:
        site, item = self.site, {"TableName": "tagged", "Key": {"pk": {"S": "a"}}}
        site.run("policies", "put", "teams", site.file("teams.json", in_manual("policies.md")[2]))
        red, blue = (
            site.client(site.new_key(it, "--policy", "teams", "--tag", f"team={it}"))
            for it in ["red", "blue"]
        )
        tags = {"Tags": [{"Key": "team", "Value": "red"}]}
        self.fails(DENIED, "dynamodb:CreateTable", blue.create_table, **definition("tagged", **tags))
        arn = red.create_table(**definition("tagged", **tags))["TableDescription"]["TableArn"]
        red.get_waiter("table_exists").wait(TableName="tagged", WaiterConfig={"Delay": 1, "MaxAttempts": 120})
        self.fails(DENIED, "dynamodb:DescribeTable", blue.describe_table, TableName="tagged")
        becomes(None, red.get_item, **item)
        becomes(DENIED, blue.get_item, **item)
        site.owner.tag_resource(ResourceArn=arn, Tags=[{"Key": "team", "Value": "blue"}])
        becomes(None, blue.get_item, **item)
        becomes(DENIED, red.get_item, **item)
        self.assertIn("allowed", site.run("policies", "explain", "--key", "blue", "GetItem", "tagged"))

    def test_an_equal_transaction_runs_once_and_only_its_mismatch_is_per_principal(self) -> None:
        site = self.site
        site.owner.create_table(**definition("counts"))
        becomes(None, site.owner.get_item, TableName="counts", Key={"pk": {"S": "a"}})
        ada, bob, eve = (site.client(site.new_key(it, "--write", "counts")) for it in ["ada", "bob", "eve"])

        def add(client: Any, amount: int) -> str | None:
            update = {"TableName": "counts", "Key": {"pk": {"S": "a"}}, "UpdateExpression": "ADD n :n"}
            items = [{"Update": update | {"ExpressionAttributeValues": {":n": {"N": str(amount)}}}}]
            return error_of(lambda: client.transact_write_items(TransactItems=items, ClientRequestToken="order-1"))

        mismatch = "IdempotentParameterMismatchException"
        eventually(lambda: add(ada, 1) is None)
        self.assertEqual([add(bob, 10), add(eve, 1), add(ada, 10), add(bob, 10)], [None, None, mismatch, None])
        item = site.owner.get_item(TableName="counts", Key={"pk": {"S": "a"}}, ConsistentRead=True)["Item"]
        self.assertEqual(item["n"], {"N": "11"})

    def test_a_right_beside_a_confining_policy_gets_a_warning(self) -> None:
        cluster = ["--certificates", f"{self.site.directory}/certificates"]
        cluster += ["--node", self.site.nodes[0].ready["native"]]
        for words in [
            ["keys", "create", "wide", "--policy", "tenant", "--read", "ord*"],
            ["policies", "attach", "tenant", "--key", "wide"],
        ]:
            self.assertIn("policy tenant do not confine --read ord*", forebay("admin", *words, *cluster).stderr)

    def test_the_manuals_first_policy_gives_a_tenant_its_own_whole_items(self) -> None:
        site = self.site
        site.run("policies", "put", "whole", site.file("whole.json", in_manual("policies.md")[0]))
        tenant = site.client(site.new_key("whole", "--policy", "whole", "--tag", "tenant=acme"))
        becomes(None, tenant.get_item, **TABLE, Key=key("acme"))
        becomes(DENIED, tenant.get_item, **TABLE, Key=key("zeta"))

    def test_a_key_assumes_a_role_for_one_tenant(self) -> None:
        site = self.site
        sts = site.client(site.new_key("backend", "--read", "none"), service="sts")
        self.assertEqual(sts.get_caller_identity()["Arn"], "arn:aws:iam::000000000000:user/backend")
        self.fails("InvalidAction", "GetSessionToken", sts.get_session_token)
        self.fails(
            "SignatureDoesNotMatch",
            "",
            site.client(site.root | {"SecretAccessKey": "wrong"}, service="sts").get_caller_identity,
        )
        trust = site.file("backend.json", in_manual("temporary-credentials.md")[1])
        role = site.run("roles", "put", "tenants", "--trust", trust, "--policy", "tenant").strip()
        request = {"RoleArn": role, "RoleSessionName": "job-1", "Tags": [{"Key": "tenant", "Value": "zeta"}]}
        self.fails("AccessDenied", "sts:AssumeRole", site.client(site.root, service="sts").assume_role, **request)
        self.fails("MalformedPolicyDocument", "line 1", sts.assume_role, **request, Policy="{}")
        becomes(None, sts.assume_role, **request)
        session = site.session(sts.assume_role(**request), site.http)
        becomes(None, session.get_item, **read("zeta"))
        self.fails(DENIED, "assumed-role/tenants/job-1 is not authorized", session.get_item, **read("acme"))
        queries = '{"Statement": {"Effect": "Allow", "Action": "dynamodb:Query", "Resource": "*"}}'
        self.fails(
            DENIED,
            "no session policy",
            site.session(sts.assume_role(**request, Policy=queries)).get_item,
            **read("zeta"),
        )
        audit = [
            "audit",
            "--certificates",
            f"{site.directory}/certificates",
            "--node",
            site.nodes[0].ready["native"],
        ]
        eventually(lambda: "role.tenants/job-1" in forebay(*audit).stdout)
        site.run("roles", "delete", "tenants")
        becomes("UnrecognizedClientException", session.get_item, **read("zeta"))

    def test_the_nodes_follow_an_issuers_new_key(self) -> None:
        site, old = self.site, self.site.issuer_key
        assume = site.client(
            site.root, config=Config(signature_version=UNSIGNED), service="sts"
        ).assume_role_with_web_identity
        request = {"RoleArn": site.role, "RoleSessionName": "web"}
        becomes(None, assume, **request, WebIdentityToken=old.token())
        site.issuer_key = IssuerKey(site.directory, "second")
        eventually(lambda: time.sleep(1) or "second" in site.run("issuers", "list", "--json"))
        becomes(None, assume, **request, WebIdentityToken=site.issuer_key.token())
        self.fails("InvalidIdentityToken", "signature", assume, **request, WebIdentityToken=old.token())

    def test_default_chains_refresh_from_a_token_file_across_a_routers_restart(self) -> None:
        if not FAKETIME:
            self.assertNotIn("CI", os.environ, "libfaketime is missing")
            self.skipTest("SKIPPED: libfaketime is missing")
        site, router = self.site, self.site.https
        url, config = router.ready["dynamodb"], Path(router.file)
        config.write_text(
            config.read_text().replace('listen = "127.0.0.1:0"', f'listen = "{url.removeprefix("https://")}"')
        )
        clock = {"LD_PRELOAD": FAKETIME, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        environment = {name: value for name, value in os.environ.items() if "ACCESS_KEY" not in name} | clock
        environment |= {
            "FAKETIME_TIMESTAMP_FILE": site.file("clock", "+0"),
            "FAKETIME_CACHE_DURATION": "1",
            "AWS_ROLE_ARN": site.role,
            "AWS_WEB_IDENTITY_TOKEN_FILE": site.file("token", site.issuer_key.token() + "\n"),
            **dict.fromkeys(["AWS_ENDPOINT_URL_DYNAMODB", "AWS_ENDPOINT_URL_STS"], url),
            **dict.fromkeys(["AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"], site.bundle),
        }
        options = {
            "env": environment,
            "cwd": CLIENTS,
            "stdin": subprocess.PIPE,
            "stdout": subprocess.PIPE,
            "text": True,
        }
        commands = [[sys.executable, "-c", READER], ["node", "--no-warnings", "web_identity.test.mjs"]]
        clients = [self.enterContext(subprocess.Popen(it, **options)) for it in commands]

        def key_ids() -> set[str]:
            for client in clients:
                print(json.dumps(read("acme") | {"ConsistentRead": True}), file=client.stdin, flush=True)
            results = [json.loads(client.stdout.readline()) for client in clients]
            self.assertEqual([item for _, item in results], [{"price": {"N": "5"}}] * 2)
            return {key_id for key_id, _ in results}

        def restart(**variables: str) -> None:
            router.kill()
            with mock.patch.dict(os.environ, variables):
                router.start()
            eventually(
                lambda: (
                    error_of(site.client(site.root, config=Config(signature_version=UNSIGNED)).list_tables)
                    != "ServiceUnavailable"
                )
            )

        first = key_ids()
        self.addCleanup(restart)
        restart()
        self.assertEqual(key_ids(), first, "the sessions outlast the router")
        # An hour later, the sessions and the first token have expired.
        site.file("clock", "+3700")
        site.file("token", site.issuer_key.token(3700))
        restart(**clock, FAKETIME="+3700")
        time.sleep(2)  # libfaketime reads its file again.
        self.assertFalse(key_ids() & first)

    def test_the_manuals_variables_give_its_examples_a_session_from_a_token_file(self) -> None:
        site, url = self.site, self.site.https.ready["dynamodb"]
        key_of_orders = {"KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}], "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}]}
        site.owner.create_table(**definition("app-orders") | key_of_orders)
        becomes(None, site.owner.get_item, TableName="app-orders", Key={"id": {"S": "a"}})
        allow = '{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "arn:aws:dynamodb:*:*:table/app-*"}}'
        site.run("policies", "put", "app", site.file("app.json", allow))
        site.run("policies", "attach", "app", "--role", "shop")
        self.addCleanup(site.run, "policies", "detach", "app", "--role", "shop")
        directory, token = Path(site.directory, "application"), site.issuer_key.token()
        (directory / "certificates").mkdir(parents=True)
        shutil.copy(site.bundle, directory / "certificates/authority.pem")
        assume = site.client(site.root, service="sts").assume_role_with_web_identity
        request = {"RoleArn": site.role, "RoleSessionName": "web", "WebIdentityToken": token}
        becomes(None, assume, **request)
        becomes(None, site.session(assume(**request)).get_item, TableName="app-orders", Key={"id": {"S": "a"}})

        steps = re.search(r"(?s)```sh\n( *unset .*?)```", (DOCS / "temporary-credentials.md").read_text())[1]
        steps = steps.replace("https://10.0.0.1:8000", url).replace("/var/run/secrets/forebay/token", site.file("jwt", token))
        # No program may start unless both endpoints are the router's.
        steps += f'[ "$AWS_ENDPOINT_URL_STS $AWS_ENDPOINT_URL_DYNAMODB" = "{url} {url}" ] && exec "$@"'
        environment = {name: value for name, value in os.environ.items() if "REGION" not in name}
        for language, name, program in [("python", "orders.py", sys.executable), ("js", "orders.mjs", "node")]:
            example = re.search(f"(?s)```{language}\n(.*?)```", (DOCS / "../start/connect.md").read_text())[1]
            (directory / name).write_text(example)
            command = ["sh", "-c", steps, "sh", program, name]
            ended = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual(ended.stdout, "paid\n", ended.stderr[-2000:])

    def test_dev_enforces_the_policies_of_its_tables_also_after_a_restart(self) -> None:
        dev = Dev("--nodes", "1", "--like-dynamodb-local")
        self.addCleanup(dev.remove)
        dev.client.create_table(**definition("orders", "N"))
        forebay("admin", "keys", "create", "test", "--read", "none", "--node", dev.node).check_returncode()
        dev.client.put_resource_policy(ResourceArn=ARN, Policy=table_policy("Deny", "arn:aws:iam::000000000000:user/test"))
        becomes(DENIED, dev.client.get_item, **read("acme"))
        dev.client.put_item(**TABLE, Item=key("acme"))
        dev.kill()
        dev.start()
        self.fails(DENIED, "explicit deny in a resource-based policy", dev.connect(ONCE).get_item, **read("acme"))
        dev.client.delete_resource_policy(ResourceArn=ARN)
        becomes(None, dev.client.get_item, **read("acme"))

    def test_dev_enforces_a_policy_file(self) -> None:
        # `dev` may run as another user, who cannot read the site's directory.
        directory = dev_directory()
        self.addCleanup(shutil.rmtree, directory)
        policy = shutil.copyfile(f"{self.site.directory}/tenant.json", f"{directory}/tenant.json")
        os.chmod(policy, 0o644)
        dev = Dev("--nodes", "1", "--like-dynamodb-local", "--shared-db", "--policy", policy)
        self.addCleanup(dev.remove)
        admin = boto3.client("dynamodb", endpoint_url=dev.url, aws_access_key_id="admin", aws_secret_access_key="any")
        admin.create_table(**definition("orders", "N"))
        self.fails(DENIED, "user/test is not authorized", dev.client.get_item, **read("acme"))
        request = {"RoleArn": self.site.role, "RoleSessionName": "test", "Tags": [{"Key": "tenant", "Value": "acme"}]}
        session = self.site.session(boto3.client("sts", endpoint_url=dev.url).assume_role(**request), dev)
        session.get_item(**read("acme"))
        self.fails(DENIED, "dynamodb:GetItem", session.get_item, **read("zeta"))
