"""The command line, which tools/sdk/fuzz runs. The exit code is 1 if a difference has no listed reason."""

import argparse
import dataclasses
import random
import sys
from contextlib import ExitStack

from . import items, statements, tables, transactions
from .compare import Comparison
from .dice import Dice
from .model import Request
from .report import Report
from .servers import Ministack, start_dynoxide, start_forebay

GENERATORS = items.GENERATORS | statements.GENERATORS | tables.GENERATORS | transactions.GENERATORS


def generate(dice: Dice) -> Request:
    """The requests depend on the seed alone, and on no response."""
    dice.begin_request()
    [generator] = dice.choices(list(GENERATORS), list(GENERATORS.values()))
    request = generator(dice)
    return dataclasses.replace(request, body=dice.mutated(request.body)) if dice.fault(0.2) else request


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="tools/sdk/fuzz", description="Compares Forebay's DynamoDB API with Dynoxide and Ministack."
    )
    parser.add_argument("--requests", type=int, default=10_000, help="how many requests to generate (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="repeats the run that printed this seed")
    parser.add_argument("--nodes", type=int, default=1, help="the nodes of `forebay dev` (default: %(default)s)")
    parser.add_argument("--forebay", required=True, help="the forebay binary (default: target/debug/forebay)")
    parser.add_argument("--dynoxide", required=True, help="the dynoxide binary (default: the one on PATH)")
    parser.add_argument("--directory", required=True, help="where Forebay's data is kept during the run (default: target/sdk)")
    options = parser.parse_args()
    print(f"--seed {options.seed}", flush=True)
    dice, report = Dice(options.seed), Report()
    with ExitStack() as stack:
        stack.callback(report.print)
        forebay = start_forebay(stack, options.forebay, options.nodes, options.directory)
        comparison = Comparison(forebay, [start_dynoxide(stack, options.dynoxide), Ministack(stack)])
        for _ in range(options.requests):
            request = generate(dice)
            ours, *theirs = comparison.run(request)
            report.add(request, ours, theirs)
    return 1 if report.unexplained else 0


if __name__ == "__main__":
    sys.exit(main())
