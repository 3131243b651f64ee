"""The AWS CLI, the JavaScript SDK, ElectroDB, and the README's example."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from support import CLIENTS, Case, until_processed


class OtherClients(Case):
    def run_client(self, *command, code=0, **options):
        ended = subprocess.run(command, capture_output=True, text=True, timeout=300, **options)
        self.assertEqual(ended.returncode, code, ended.stdout + ended.stderr)
        return ended

    def aws(self, *arguments, code=0):
        return self.run_client(sys.executable, "-m", "awscli", "dynamodb", "--endpoint-url", self.dev.url, *arguments, code=code)

    def test_the_aws_cli(self):
        table = ["--table-name", "cli"]
        self.aws("create-table", *table, "--key-schema", "AttributeName=id,KeyType=HASH", "--billing-mode", "PAY_PER_REQUEST",
                 "--attribute-definitions", "AttributeName=id,AttributeType=N")
        self.aws("wait", "table-exists", *table)
        puts = [{"PutRequest": {"Item": {"id": {"N": str(number)}}}} for number in range(5)]
        write = lambda RequestItems: json.loads(self.aws("batch-write-item", "--request-items", json.dumps(RequestItems)).stdout)
        until_processed(write, {"cli": puts})
        self.assertEqual(json.loads(self.aws("scan", *table, "--page-size", "2").stdout)["Count"], 5)
        failed = self.aws("get-item", *table, "--key", '{"id": {"S": "1"}}', code=255)
        self.assertIn("(ValidationException) when calling the GetItem operation: The provided key element", failed.stderr)

    def test_the_javascript_sdk(self):
        self.run_client("node", "--test", "javascript.test.mjs", cwd=CLIENTS, env={**os.environ, "ENDPOINT": self.dev.url})

    def test_an_electrodb_application(self):
        self.run_client("node", "--test", "electrodb.test.mjs", cwd=CLIENTS, env={**os.environ, "ENDPOINT": self.dev.url})

    def test_the_readmes_example(self):
        readme = (Path(__file__).parents[2] / "README.md").read_text()
        example = re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1]
        self.assertIn("http://127.0.0.1:8000", example)
        ended = self.run_client(sys.executable, "-c", example.replace("http://127.0.0.1:8000", self.dev.url))
        self.assertIn("London", ended.stdout)
