"""Java's enhanced client, OpenTofu's state lock, and dynamodb-admin in a browser."""

import os
import re
import shutil
import tempfile
from pathlib import Path

import install
from programs import HERE, TIMEOUT_SECONDS, ProgramCase, free_port
from support import CLIENTS, definition


class Programs(ProgramCase):
    def test_javas_enhanced_client(self) -> None:
        javac = install.debian("javac", "default-jdk-headless")
        jars = install.java_sdk()
        classes = self.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS))
        self.run_program(javac, "-proc:none", "--class-path", jars / "*", "-d", classes, HERE / "EnhancedClient.java")
        self.run_program("java", "--class-path", f"{classes}:{jars}/*", "EnhancedClient", self.dev.url)

    def test_opentofu_locks_its_state(self) -> None:
        tofu = install.conda("tofu", "opentofu")
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(dir=CLIENTS)))
        # MinIO's user is the made-up credentials, whose secret must have eight characters.
        environment = os.environ | {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test-secret"}
        endpoints = {
            "AWS_ENDPOINT_URL_S3": self.start_s3(directory / "s3", environment),
            "AWS_ENDPOINT_URL_DYNAMODB": self.dev.url,
        }
        options = {"cwd": directory, "env": environment | endpoints | {"TF_CLI_ARGS": "-no-color"}}
        shutil.copy(HERE / "lock.tf", directory)
        locks = definition("locks")
        locks["KeySchema"][0]["AttributeName"] = locks["AttributeDefinitions"][0]["AttributeName"] = "LockID"
        self.client.create_table(**locks)

        def lock_ids() -> list[str]:
            return sorted(item["LockID"]["S"] for item in self.client.scan(TableName="locks", ConsistentRead=True)["Items"])

        self.run_program(tofu, "init", **options)
        first = self.spawn(tofu, "apply", "-auto-approve", **options)
        self.wait_for(first, (directory / "applying").exists)
        self.assertIn("state/test", lock_ids())
        blocked = self.run_program(tofu, "plan", code=1, **options)
        self.assertRegex(
            blocked, r"(?s)Error acquiring the state lock.*ConditionalCheckFailedException.*Operation: +OperationTypeApply"
        )
        (directory / "applying").unlink()
        self.assertIn("Apply complete! Resources: 1 added", first.communicate(timeout=TIMEOUT_SECONDS)[0])
        # The lock is gone, and the state's digest stays.
        self.assertEqual(lock_ids(), ["state/test-md5"])
        self.assertIn("No changes.", self.run_program(tofu, "plan", **options))

    def test_dynamodb_admin_in_a_browser(self) -> None:
        chromium = install.debian("chromium", "chromium")
        directory = install.npm("admin", "dynamodb-admin@5.3.3", "playwright-core@1.66.1")
        options = ["--host", "127.0.0.1", "--port", str(free_port()), "--dynamo-endpoint", self.dev.url]
        admin = self.spawn("node", directory / "node_modules/.bin/dynamodb-admin", *options)
        url = next((found[1] for line in admin.stdout or [] if (found := re.search(r"listening on (\S+)", line))), None)
        self.assertTrue(url, "dynamodb-admin did not start")
        script = shutil.copy(HERE / "admin.mjs", directory)
        self.run_program("node", script, chromium, url, directory / "screenshot.png")
        self.assertNotIn("books", self.client.list_tables()["TableNames"])
