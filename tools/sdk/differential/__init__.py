"""A differential fuzzer: Forebay's DynamoDB API against two independent emulators, the oracles.

    dice, values, expressions, legacy ─► items, tables ─► Request ─► observe, on each server ─► compare ─► report

After a write, `compare` also reads the indexes, and `streams` the new records.

Where both oracles agree, Forebay must agree too, or `reasons` must list why it does not. To cover another operation,
write a function that returns a `Request`, and add it to `GENERATORS` in `items` or `tables`.
"""
