"""Runs the programs under test, and MinIO as their S3."""

import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import boto3
import install
from botocore.exceptions import BotoCoreError, ClientError
from support import ONCE, Case

HERE = Path(__file__).parent
TIMEOUT_SECONDS = 300


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


class ProgramCase(Case):
    def run_program(self, *command: str | Path, code: int = 0, **options) -> str:
        ended = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS, **options
        )
        self.assertEqual(ended.returncode, code, ended.stdout)
        return ended.stdout

    def spawn(self, *command: str | Path, **options) -> subprocess.Popen[str]:
        """A process that ends with the test."""
        process = self.enterContext(
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
        )
        self.addCleanup(process.kill)
        return process

    def wait_for(self, process: subprocess.Popen[str], is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                process.kill()
                self.fail(process.communicate(timeout=10)[0])
            time.sleep(0.2)

    def start_s3(self, directory: Path, environment: dict[str, str]) -> str:
        """MinIO with the bucket `state`. Returns its URL."""
        user, secret = environment["AWS_ACCESS_KEY_ID"], environment["AWS_SECRET_ACCESS_KEY"]
        settings = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": secret, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        address = f"127.0.0.1:{free_port()}"
        command = [
            install.conda("minio", "minio-server"),
            "server",
            "--quiet",
            "--address",
            address,
            "--certs-dir",
            directory / "certs",
        ]
        minio = self.spawn(*command, directory / "data", env=environment | settings)
        s3 = boto3.client(
            "s3", "us-east-1", endpoint_url=f"http://{address}", aws_access_key_id=user, aws_secret_access_key=secret, config=ONCE
        )
        self.addCleanup(s3.close)

        def create_bucket() -> bool:
            try:
                return bool(s3.create_bucket(Bucket="state"))
            except (BotoCoreError, ClientError):
                return False

        self.wait_for(minio, create_bucket)
        return f"http://{address}"
