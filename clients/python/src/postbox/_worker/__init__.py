"""Workers, as clients/workers.md specifies them.

`consumer` has the public classes, which stop through `signals`. A worker is one running copy of a consumer.

Each call of `run` is supervised on an event loop, also with a blocking driver. There, the `dispatcher` takes leases,
and gives each `slot` its first one. The slot's thread or task (`lines`, `runner`) makes one whole `attempt` after
another, and notes its `progress`. The loop only steps in when a deadline passes or an attempt fails (`recovery`). It
never touches a driver, so it can leave a thread behind that hangs. `queue` has the statements.
"""
