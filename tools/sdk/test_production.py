"""The API as operators run it: separate processes, TLS everywhere, and access keys."""

import functools
import http.client
import json
import os
import ssl
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.request

import boto3
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from copying import Copy, contents, fill
from support import CLIENTS, FOREBAY, ONCE, Case, definition, eventually, forebay


class Server:
    """A `forebay node` process."""

    def __init__(self, directory, name, text):
        self.log = f"{directory}/{name}.log"
        self.file = f"{directory}/{name}.toml"
        tls = f"{directory}/certificates"
        with open(self.file, "w") as file:
            file.write(f'native = "127.0.0.1:0"\nhttp = "127.0.0.1:0"\n{text}\n[tls]\n')
            file.write(f'certificate = "{tls}/{name}.pem"\nkey = "{tls}/{name}.key"\nauthority = "{tls}/authority.pem"\n')
        unittest.addModuleCleanup(self.kill)
        self.start()

    def start(self):
        with open(self.log, "a") as log:
            self.process = subprocess.Popen([FOREBAY, "node", "--config", self.file], stdout=subprocess.PIPE, stderr=log, text=True)
        line = self.process.stdout.readline()
        assert line.startswith("ready "), self.said()
        self.ready = dict(field.split("=") for field in line.split()[1:])

    def said(self):
        with open(self.log) as log:
            return log.read()

    def page(self, path):
        with urllib.request.urlopen(f"http://{self.ready['http']}{path}") as response:
            return response.read().decode()

    def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()


class Cluster:
    """Three nodes, two MemDS servers, a router with HTTPS, and one with plain HTTP."""

    def __init__(self):
        directory = tempfile.TemporaryDirectory(dir=CLIENTS)
        unittest.addModuleCleanup(directory.cleanup)
        self.directory = directory.name
        self.bundle = f"{self.directory}/api.pem"
        names = ["a", "b", "c", "memds-0", "memds-1", "https", "http"]
        made = forebay("certs", f"{self.directory}/certificates", *names)
        assert made.returncode == 0, made.stderr
        self.make_certificate()
        self.nodes = [self.node(name, az) for az, name in enumerate("abc")]
        natives = [node.ready["native"] for node in self.nodes]
        self.admin("init", *natives)
        self.memds = [self.server(name, f'role = "memds"\nnodes = {json.dumps(natives)}') for name in names[3:5]]
        router = f'role = "router"\nthreads = 2\nmemds = {json.dumps([it.ready["native"] for it in self.memds])}\n'
        router += '[dynamodb]\nlisten = "127.0.0.1:0"\n'
        self.https = self.server("https", f'{router}certificate = "{self.bundle}"\nkey = "{self.directory}/api.key"')
        self.http = self.server("http", f"{router}plain_text = true")
        self.root = self.create_key("root", "--read", "*", "--write", "*", "--admin", "*")

    def make_certificate(self):
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-days", "1"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-out", self.bundle, "-keyout", f"{self.directory}/api.key"]
        command += ["-addext", "basicConstraints=CA:FALSE"]
        subprocess.run(command, check=True, capture_output=True)

    def node(self, name, az):
        text = f'data = "{self.directory}/{name}"\nmemory = "64MiB"\nlog_segments = 4\npin_cores = false\n'
        return self.server(name, f'{text}[cluster]\npeer = "127.0.0.1:0"\naz = {az}')

    def server(self, name, text):
        return Server(self.directory, name, text)

    def admin(self, *words):
        done = forebay("admin", "--certificates", f"{self.directory}/certificates", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def keys(self, *words):
        alive = [node for node in self.nodes if node.process.returncode is None]
        return self.admin("keys", *words, "--node", alive[0].ready["native"])

    def create_key(self, name, *rights):
        key = json.loads(self.keys("create", name, *rights, "--json"))
        for router in [it for it in [self.https, self.http] if it.process.returncode is None]:
            eventually(lambda: error_of(self.client(key, router).describe_limits) is None)
        return key

    def client(self, key, router=None, config=None, service="dynamodb"):
        credentials = {"aws_access_key_id": key["AccessKeyId"], "aws_secret_access_key": key["SecretAccessKey"]}
        url = (router or self.https).ready["dynamodb"]
        return boto3.client(service, endpoint_url=url, verify=self.bundle, config=config, **credentials)


def error_of(call):
    try:
        call()
    except ClientError as error:
        return error.response["Error"]["Code"]
    except BotoCoreError as error:
        return type(error).__name__
    return None


shared = functools.cache(Cluster)


class Access(Case):
    def setUp(self):
        self.cluster = shared()
        self.client = self.cluster.client(self.cluster.root)

    def test_only_valid_signatures_are_served(self):
        cluster, root = self.cluster, self.cluster.root
        for router in [cluster.https, cluster.http]:
            for code, client in [
                ("MissingAuthenticationTokenException", cluster.client(root, router, Config(signature_version=UNSIGNED))),
                ("UnrecognizedClientException", cluster.client({**root, "AccessKeyId": "test"}, router)),
                ("InvalidSignatureException", cluster.client({**root, "SecretAccessKey": "test"}, router)),
                (None, cluster.client(root, router)),
            ]:
                self.assertEqual(error_of(client.list_tables), code)

    def test_a_node_creates_no_file_that_other_users_can_read(self):
        # The archive's files are created by a library, with the process's umask.
        with open(f"/proc/{self.cluster.nodes[0].process.pid}/status") as status:
            self.assertRegex(status.read(), r"Umask:\s+0\d\d7")

    def test_no_faults_can_be_injected(self):
        connection = http.client.HTTPConnection(self.cluster.http.ready["dynamodb"].removeprefix("http://"))
        self.addCleanup(connection.close)
        connection.request("POST", "/faults", "{}")
        self.assertIn(b"MissingAuthenticationToken", connection.getresponse().read())

    def test_nothing_starts_an_archive_and_an_export_needs_two_rights(self):
        arn = self.client.create_table(**definition("unarchived"))["TableDescription"]["TableArn"]
        fails = functools.partial(self.fails, "ContinuousBackupsUnavailableException", "has no archive", TableName=arn)
        fails(self.client.update_continuous_backups, PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
        fails(self.client.create_backup, BackupName="daily")
        export = lambda client: error_of(lambda: client.export_table_to_point_in_time(TableArn=arn, S3Bucket="bucket"))
        self.assertEqual(export(self.client), "PointInTimeRecoveryUnavailableException")
        for right in ["read", "admin"]:
            key = self.cluster.create_key(f"only-{right}", f"--{right}", "*")
            self.assertEqual(export(self.cluster.client(key)), "AccessDeniedException")

    def test_an_import_needs_the_right_to_read_all_tables(self):
        request = {"S3BucketSource": {"S3Bucket": "bucket"}, "InputFormat": "CSV", "TableCreationParameters": definition("own")}
        for name, pattern, code, words in [("own", "own*", "AccessDenied", "table/*"), ("all", "*", "Validation", "no archive")]:
            client = self.cluster.client(self.cluster.create_key(f"reads-{name}", "--read", pattern, "--admin", "own*"))
            self.fails(f"{code}Exception", words, client.import_table, **request)

    def test_a_copy_signs_with_each_ends_profile_and_checks_the_certificate(self):
        cluster, profiles = self.cluster, f"{self.cluster.directory}/profiles"
        with open(profiles, "w") as file:
            for name in ["from", "into"]:
                key = cluster.create_key(name, "--read", name, "--write", name, "--admin", name)
                file.write(f"[{name}]\naws_access_key_id={key['AccessKeyId']}\naws_secret_access_key={key['SecretAccessKey']}\n")
        self.client.create_table(**definition("from", "N"))
        fill(self.client, "from", 30)
        urls = [it.ready["dynamodb"] for it in [cluster.http, cluster.https]]
        copy = Copy(self, "from", *urls, "--to-table", "into", "--from-profile", "from", AWS_SHARED_CREDENTIALS_FILE=profiles)
        self.assertIn("AWS_CA_BUNDLE", copy.run(code=18))
        copy.variables["TO_AWS_CA_BUNDLE"] = cluster.bundle
        self.assertIn("UnrecognizedClientException", copy.run(code=1))
        self.assertIn("safe to switch", copy.run("--to-profile", "into", "--follow", "--verify", "--finish"))
        self.assertEqual(contents(self.client, "into"), contents(self.client, "from"))

    def test_a_key_has_its_rights_until_it_is_revoked_and_its_secret_is_shown_once(self):
        cluster, item = self.cluster, {"pk": {"S": "a"}, "large": {"S": "x" * 300_000}}
        key = cluster.create_key("reader", "--read", "shop-*")
        reader = cluster.client(key)
        for name in ["shop-orders", "salaries"]:
            self.client.create_table(**definition(name))
            self.client.put_item(TableName=name, Item=item)
        self.assertEqual(reader.scan(TableName="shop-orders")["Items"], [item])
        self.assertEqual(reader.describe_table(TableName="shop-orders")["Table"]["ItemCount"], 1)
        self.fails("AccessDeniedException", "dynamodb:Scan", reader.scan, TableName="salaries")
        self.fails("AccessDeniedException", "user/reader", reader.put_item, TableName="shop-orders", Item=item)
        shown = cluster.keys("list") + cluster.keys("list", "--json")
        self.assertRegex(shown, f"reader +{key['AccessKeyId']} .* read shop-\\*")
        for server in [*cluster.nodes, *cluster.memds, cluster.https, cluster.http]:
            shown += server.said() + server.page("/status") + server.page("/metrics")
        self.assertNotIn(key["SecretAccessKey"], shown)
        cluster.keys("revoke", "reader")
        eventually(lambda: error_of(reader.list_tables) == "UnrecognizedClientException")

    def test_a_stream_needs_the_right_to_read_its_table(self):
        cluster = self.cluster
        stream = {"StreamEnabled": True, "StreamViewType": "KEYS_ONLY"}
        self.client.create_table(**definition("audited", StreamSpecification=stream))
        keys = [cluster.create_key(f"audit-{right}", f"--{right}", "audited") for right in ["read", "write"]]
        reader, writer = (cluster.client(key, service="dynamodbstreams") for key in keys)
        arn = reader.list_streams(TableName="audited")["Streams"][0]["StreamArn"]
        shards = lambda: reader.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]
        eventually(shards)
        start = {"StreamArn": arn, "ShardId": shards()[0]["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
        iterator = reader.get_shard_iterator(**start)["ShardIterator"]
        self.assertEqual(reader.get_records(ShardIterator=iterator)["Records"], [])
        self.fails("AccessDeniedException", "dynamodb:GetShardIterator", writer.get_shard_iterator, **start)
        self.fails("AccessDeniedException", "dynamodb:GetRecords", writer.get_records, ShardIterator=iterator)

    def test_the_aws_cli_takes_the_printed_variables(self):
        exports = self.cluster.keys("create", "cli", "--read", "*")
        command = f"{exports}{CLIENTS}/venv/bin/aws dynamodb describe-limits --endpoint-url {self.cluster.https.ready['dynamodb']}"
        environment = {**os.environ, "AWS_CA_BUNDLE": self.cluster.bundle}
        eventually(lambda: subprocess.run(["sh", "-c", command], env=environment, capture_output=True).returncode == 0)

    def test_https_speaks_tls_1_2_and_1_3_names_plain_http_and_reloads_its_certificate(self):
        router = self.cluster.https
        address = router.ready["dynamodb"].removeprefix("https://")

        def health(connection):
            try:
                connection.request("GET", "/")
                response = connection.getresponse()
                return response.status, response.read().decode()
            except ssl.SSLCertVerificationError:
                return None
            finally:
                connection.close()

        def secured(version):
            context = ssl.create_default_context(cafile=self.cluster.bundle)
            context.minimum_version = context.maximum_version = version
            return health(http.client.HTTPSConnection(address, context=context))

        for version in [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]:
            self.assertEqual(secured(version), (200, "healthy: forebay\n"))
        status, body = health(http.client.HTTPConnection(address))
        self.assertEqual((status, "https://" in body), (400, True))
        self.cluster.make_certificate()
        self.assertIsNone(secured(ssl.TLSVersion.TLSv1_3))
        router.process.send_signal(1)
        eventually(lambda: secured(ssl.TLSVersion.TLSv1_3))


class Ledger(unittest.TestCase):
    def test_a_ledger_loses_nothing_while_a_node_and_a_router_are_killed(self):
        cluster = Cluster()
        cluster.client(cluster.root).create_table(**definition("ledger"))
        routers = [cluster.client(cluster.root, router, ONCE) for router in [cluster.http, cluster.https]]
        acknowledged, stop = [], threading.Event()

        def write(writer):
            number = 0
            while not stop.is_set():
                number += 1
                item = {"pk": {"S": f"{writer}-{number}"}}
                if error_of(lambda: routers[number % 2].put_item(TableName="ledger", Item=item)) is None:
                    acknowledged.append(item["pk"]["S"])

        def await_more_writes():
            wanted = len(acknowledged) + 200
            eventually(lambda: len(acknowledged) >= wanted)

        writers = [threading.Thread(target=write, args=[number]) for number in range(4)]
        for writer in writers:
            writer.start()
        try:
            await_more_writes()
            # This node also has the access keys.
            routes = json.loads(cluster.admin("routes", "--node", cluster.nodes[0].ready["native"], "--json"))
            leader = next(route["leader"] for route in routes if route["table"] is None)
            next(node for node in cluster.nodes if node.ready["native"] == leader).kill()
            await_more_writes()
            cluster.http.kill()
            await_more_writes()
        finally:
            stop.set()
            for writer in writers:
                writer.join()
        # A new router gets the keys from the system group's new leader.
        later = cluster.create_key("later", "--read", "ledger")
        cluster.http.start()
        eventually(lambda: error_of(cluster.client(cluster.root, cluster.http).list_tables) is None)
        found = cluster.client(later, cluster.http).get_paginator("scan").paginate(TableName="ledger", ConsistentRead=True)
        self.assertEqual(set(acknowledged) - {item["pk"]["S"] for page in found for item in page["Items"]}, set())
