"""The function that test_trigger.py runs in Lambda's emulator. It prints which items it begins and ends."""

import os
import time


def handler(event, _):
    for record in event["Records"]:
        key = record["dynamodb"]["Keys"]["pk"]["S"]
        print(f"began {key}.", flush=True)
        while key == "slow" and not os.path.exists(os.environ["RELEASE_FILE"]):
            time.sleep(0.02)
        if key == "exits":
            os._exit(1)
        assert key != "raises"
        print(f"ended {key}.", flush=True)
