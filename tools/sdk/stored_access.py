"""The stored case `confined`: a cluster with policies, roles and an issuer. See tools/tests/stored/README.md."""

import json
import re
import time
import unittest
from typing import Any

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from copying import fill, key
from stored import ARCHIVE, HOSTS, Site, until
from test_policies import DENIED, ISSUER, IssuerKey, in_manual, table_policy
from test_production import error_of

SETTINGS = ARCHIVE + '[encryption]\nkey_file = "cluster-key"\n'
ARN = "arn:aws:dynamodb:eu-west-1:000000000000:table/orders"
LISTS = ["keys", "policies", "roles", "issuers"]


def connect(endpoint: str, credentials: dict[str, str] | None, service: str = "dynamodb") -> Any:
    """A client that signs with the credentials of a key or a session, or not at all."""
    if not credentials:
        return boto3.client(service, endpoint_url=endpoint, config=Config(signature_version=UNSIGNED))
    return boto3.client(
        service,
        endpoint_url=endpoint,
        aws_access_key_id=credentials["AccessKeyId"],
        aws_secret_access_key=credentials["SecretAccessKey"],
        aws_session_token=credentials.get("SessionToken"),
    )


def assume_role(endpoint: str, facts: dict[str, Any]) -> dict[str, str]:
    sts = connect(endpoint, None, "sts")
    session = sts.assume_role_with_web_identity(
        RoleArn=facts["role"], RoleSessionName="web", WebIdentityToken=facts["token"]
    )
    return {name: str(value) for name, value in session["Credentials"].items()}


def add_to_counter(client: Any, amount: int) -> None:
    """Sends a transaction that always has the same token."""
    values = {":amount": {"N": str(amount)}}
    update = {"Key": key(0), "UpdateExpression": "ADD calls :amount", "ExpressionAttributeValues": values}
    client.transact_write_items(TransactItems=[{"Update": {"TableName": "orders"} | update}], ClientRequestToken="once")


def lists(site: Site, node: Any) -> dict[str, Any]:
    """The access list without the keys' last uses, which the checks change."""

    def settled(entry: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in entry.items() if name != "last_used_unix_seconds"}

    return {name: json.loads(site.run("admin", name, "list", "--json", *node.at), object_hook=settled) for name in LISTS}


def confined(site: Site, version: int, facts: dict[str, Any]) -> list[str]:
    """A cluster with each kind of entry of the access list is killed soon after a principal's transaction."""

    def admin(*words: str) -> str:
        return site.run("admin", *words, *node.at)

    def file(name: str, text: str) -> str:
        (site.path / name).write_text(text)
        return name

    def create_key(name: str, *options: str) -> None:
        facts[name] = json.loads(admin("keys", "create", name, *options, "--json"))

    (site.path / "archive").mkdir()
    site.run("generate", "key", "cluster-key")
    node = site.start(*site.configure(["a"], 0, HOSTS[0], SETTINGS))
    site.run("admin", "init", node.at[1])
    create_key("owner", "--read", "*", "--write", "*", "--admin", "*", "--retry-ids", "off")
    site.run("tables", "create", "orders", "--key", "pk:S", "--sort", "sk:N", "--partitions", 2, *node.at)
    owner = site.route(node, (facts["owner"]["AccessKeyId"], facts["owner"]["SecretAccessKey"]))
    endpoint = owner.meta.endpoint_url
    fill(owner, "orders", 60)
    owner.tag_resource(ResourceArn=ARN, Tags=[{"Key": "team", "Value": "red"}])
    for name, at in [("tenant", 0), ("team", 2)]:
        admin("policies", "put", name, file(f"{name}.json", in_manual("policies.md")[at]))
    create_key("tenant", "--policy", "tenant", "--tag", "tenant=key-0")
    create_key("team", "--policy", "team", "--tag", "team=red")
    create_key("barred", "--read", "*")
    create_key("revoked", "--read", "*")
    admin("keys", "revoke", "revoked")
    owner.put_resource_policy(ResourceArn=ARN, Policy=table_policy("Deny", "arn:aws:iam::000000000000:user/barred"))

    issuer_key = IssuerKey(str(site.path), "first")
    admin("issuers", "put", ISSUER, "--keys", file("keys.json", issuer_key.keys))
    trust = file("trust.json", in_manual("temporary-credentials.md")[0])
    role = admin("roles", "put", "shop", "--trust", trust, "--policy", "tenant", "--tag", "tenant=key-1")
    facts |= {"role": role.strip(), "token": issuer_key.token()}
    until(lambda: error_of(lambda: facts.update(session=assume_role(endpoint, facts))) is None)
    admin("settings", "lease", "500ms")
    admin("leading-zones", "0", "--table", "orders")
    facts |= {"lists": lists(site, node), "leadership": admin("leading-zones")}
    # The archive needs a few seconds for the access list and the items.
    time.sleep(10)
    add_to_counter(owner, 1)
    node.kill()
    node.wait()
    return ["a", "archive", "cluster-key"]


def check_decisions(case: unittest.TestCase, site: Site, node: Any, facts: dict[str, Any]) -> str:
    """Asserts which items each principal may read. Returns the endpoint of the DynamoDB API."""
    endpoint = site.route(node, (facts["owner"]["AccessKeyId"], facts["owner"]["SecretAccessKey"])).meta.endpoint_url
    principals = facts | {"new session": assume_role(endpoint, facts)}
    for name, expected in [
        ("tenant", [None, DENIED]),
        ("team", [None, None]),
        ("new session", [DENIED, None]),
        ("barred", [DENIED, DENIED]),
        ("revoked", ["UnrecognizedClientException"] * 2),
    ]:
        case.assertEqual(reads(connect(endpoint, principals[name])), expected, name)
    return endpoint


def reads(client: Any) -> list[str | None]:
    """The errors of reading an item of the partition keys `key-0` and `key-1`."""
    return [error_of(lambda it=it: client.get_item(TableName="orders", Key=key(it))) for it in (0, 3)]


def check(case: unittest.TestCase, site: Site, facts: dict[str, Any]) -> None:
    """Restores the archive into a new cluster, and then opens the node itself."""
    new = site.start(*site.configure(["b"], more='[encryption]\nkey_file = "cluster-key"\n'))
    site.run("admin", "init", new.at[1])
    until(lambda: re.search("active cluster key: [0-9a-f]{16}", site.run("admin", "encryption", *new.at)))
    site.run("restore", "--all", "--archive", site.path / "archive", "--cluster-key", "cluster-key", *new.at)
    check_decisions(case, site, new, facts)

    node = site.start(*site.configure(["a"], more=SETTINGS), "--accept-copy")
    endpoint = check_decisions(case, site, node, facts)
    case.assertEqual(lists(site, node), facts["lists"])
    case.assertIn("500ms", site.run("admin", "settings", "lease", *node.at))
    zones = facts["leadership"].removeprefix("the lease is 500 ms\n")
    case.assertEqual(site.run("admin", "leading-zones", *node.at), zones)
    case.assertEqual(reads(connect(endpoint, facts["session"])), [DENIED, None])
    owner = connect(endpoint, facts["owner"])
    # This call comes first, because an equal retry would store the token again.
    case.assertEqual(error_of(lambda: add_to_counter(owner, 2)), "IdempotentParameterMismatchException")
    add_to_counter(owner, 1)
    add_to_counter(connect(endpoint, facts["tenant"]), 10)
    case.assertEqual(owner.get_item(TableName="orders", Key=key(0), ConsistentRead=True)["Item"]["calls"], {"N": "11"})
