"""Workers, as clients/workers.md specifies them.

`api` has the public workers. `consumer` gives them safe defaults, and stops them through `signals`.

Each call of `run` is supervised on an event loop, also with a blocking driver: the `dispatcher` takes leases, and an
`attempt` applies each. Neither touches a driver. They hand every step to a thread or a task (`lines`, `runner`), which
they can leave behind once its deadline has passed. `queue` has the statements, and `old_queue` those for a queue that
is not migrated.
"""
