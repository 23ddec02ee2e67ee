"""Production and staging as two databases on one MySQL server, which both get the default schema `postbox`."""

import copy
import re

import pytest
from harness import DEADLINE_S, connect_mysql, postbox, publish, unique
from queues import Queue, write

pytestmark = pytest.mark.mysql

GRANT = "GRANT EXECUTE ON PROCEDURE postbox.check_owner to"
HINT = (
    f"hint: run postbox setup and {GRANT} this user, or run postbox repair if its definer was dropped, "
    'or set the schema to "postbox" to skip this check'
)
NEXT_SEQ = {"do": "next_seq", "aggregate_type": "order", "aggregate_id": "1"}


@pytest.fixture
def production(db, tmp_path):
    """The adapter's database with the default schema. That schema is server-wide, so the libraries take turns."""
    with connect_mysql() as admin:
        cursor = admin.cursor()
        cursor.execute("SELECT get_lock('default schema', %s)", (5 * DEADLINE_S,))
        assert cursor.fetchone() == (1,)

        production = copy.copy(db)
        production.schema = "postbox"
        production.folder = tmp_path
        (tmp_path / "postbox.toml").write_text(f"source.url = '{db.url}'")

        # This fails if the server has a real installation, which the test must not drop.
        cursor.execute("CREATE DATABASE postbox")
        try:
            yield production
        finally:
            cursor.execute("DROP DATABASE postbox")


def other_database(production):
    """Returns the new database's name and URL."""
    name = unique()
    production.sql(f"CREATE DATABASE {name}")
    production.sql(f"CREATE TABLE {name}.effect LIKE effect")
    return name, production.url.replace(production.name, name)


def new_user(production, *grants):
    """Returns the name and URL of a user with these grants, and with all privileges on the application's database."""
    user = unique()
    production.sql(f"CREATE USER {user}")
    for grant in [f"ALL ON {production.name}.*", *grants]:
        production.sql(f"GRANT {grant} TO {user}")

    return user, re.sub("//[^@]+@", f"//{user}@", production.url)


def user_with_printed_grants(production, part):
    """Returns the URL of a service's user that has the grants which postbox prints for this part."""
    user, url = new_user(production)
    relay, _ = new_user(production)

    script = postbox(production.folder, "setup", part, "--print", "--roles", f"{user},{relay}")
    for grant in re.findall("^GRANT [^;]+", script, re.MULTILINE):
        production.sql(grant)
    return url


def set_up_as_dropped_user(production):
    """Leaves the routines without their definer."""
    user, url = new_user(production, "ALL ON *.*")
    folder = production.folder / "dropped"
    folder.mkdir()
    (folder / "postbox.toml").write_text(f"source.url = '{url}'")

    postbox(folder, "setup")
    production.sql(f"DROP USER {user}")


def queue_with_event(production, start):
    """Returns the queue, and the settings of a worker for it."""
    queue = Queue(production, start)
    queue.register()
    queue.add("first", f"sql {write('first', 'billed')}")
    return queue, {"consumer": queue.consumer, "concurrency": 1, "batch": 1}


def assert_worker_ends(worker, work, message):
    worker.send("work", **work)
    worker.logs(message)
    assert worker.wait() == 1


def test_only_the_owner_publishes_by_default(production, start):
    postbox(production.folder, "setup", "outbox")
    staging, url = other_database(production)
    writer = start(url=url, schema="")

    # A refusal is not remembered as a passed check.
    for step in [publish(), publish(), NEXT_SEQ]:
        message = writer.ask("transaction", steps=[step])["message"]
        assert f"belongs to database {production.name}" in message
    assert production.outbox() == []

    start(schema="").run(publish(event_type="owner"))
    start(url=url, schema="postbox").run(publish(event_type="named"))
    production.sql("INSERT INTO postbox.ownership VALUES (%s, %s)", f"guest {staging}", production.name)
    writer.run(publish(event_type="guest"))

    # Version 2 of the outbox has no procedures.
    production.sql("DROP PROCEDURE postbox.check_owner")
    start(schema="").run(publish(event_type="older"))

    assert [row["event_type"] for row in production.outbox()] == ["owner", "named", "guest", "older"]


@pytest.mark.worker
@pytest.mark.scripts
def test_only_the_owner_consumes_by_default(production, start):
    postbox(production.folder, "setup")
    queue, work = queue_with_event(production, start)

    _, url = other_database(production)
    assert_worker_ends(start(url=url, schema=""), work, f"belongs to database {production.name}")

    start(schema="").ok("work", **work, until_empty=True)
    assert queue.written("first") == "billed"

    # Version 2 of the outbox has no procedures.
    production.sql("DROP PROCEDURE postbox.check_owner")
    queue.add("second", f"sql {write('second', 'billed')}")
    start(schema="").ok("work", **work, until_empty=True)
    assert queue.written("second") == "billed"


@pytest.mark.worker
@pytest.mark.scripts
def test_only_the_owner_consumes_without_an_outbox(production, start):
    postbox(production.folder, "setup", "queue")
    queue, work = queue_with_event(production, start)
    start(schema="").ok("work", **work, until_empty=True)
    queue.add("second", f"sql {write('second', 'billed')}")

    staging, url = other_database(production)
    assert_worker_ends(start(url=url, schema=""), work, f"belongs to database {production.name}")
    assert production.column(f"SELECT detail FROM {staging}.effect") == []

    # A worker that names the schema shares it on purpose.
    start(url=url, schema="postbox").ok("work", **work, until_empty=True)
    assert production.column(f"SELECT detail FROM {staging}.effect") == ["billed"]


def test_a_writer_that_may_not_check_the_owner_is_refused(production, start):
    postbox(production.folder, "setup", "outbox")
    user, url = new_user(production, "INSERT ON postbox.outbox", "SELECT, INSERT, UPDATE ON postbox.outbox_sequence")
    writer = start(url=url, schema="")

    # A refusal is not remembered as a passed check.
    for step in [publish(), publish(), NEXT_SEQ]:
        message = writer.ask("transaction", steps=[step])["message"]
        assert "execute command denied" in message
        assert HINT in message
    assert production.outbox() == []

    start(url=url, schema="postbox").run(publish(event_type="named"))
    production.sql(f"{GRANT} {user}")
    writer.run(publish(event_type="granted"))

    assert [row["event_type"] for row in production.outbox()] == ["named", "granted"]


@pytest.mark.worker
@pytest.mark.scripts
def test_a_worker_that_may_not_check_the_owner_is_refused(production, start):
    postbox(production.folder, "setup")
    queue, work = queue_with_event(production, start)
    routines = production.sql(
        "SELECT routine_type, routine_name FROM information_schema.routines WHERE routine_schema = 'postbox'"
    )
    grants = [f"EXECUTE ON {kind} postbox.{name}" for kind, name in routines if name != "check_owner"]
    user, url = new_user(production, *grants)

    assert_worker_ends(start(url=url, schema=""), work, HINT)
    assert queue.written("first") == ""

    start(url=url, schema="postbox").ok("work", **work, until_empty=True)
    assert queue.written("first") == "billed"

    production.sql(f"{GRANT} {user}")
    queue.add("second", f"sql {write('second', 'billed')}")
    start(url=url, schema="").ok("work", **work, until_empty=True)
    assert queue.written("second") == "billed"


@pytest.mark.slow
def test_a_writer_is_refused_until_a_dropped_definer_is_replaced(production, start):
    set_up_as_dropped_user(production)

    # The server's error depends on the caller's privileges.
    writers = [start(schema=""), start(url=user_with_printed_grants(production, "outbox"), schema="")]
    for writer in writers:
        assert HINT in writer.ask("transaction", steps=[publish()])["message"]
    assert production.outbox() == []

    postbox(production.folder, "repair", "--yes")
    for writer in writers:
        writer.run(publish())
    assert len(production.outbox()) == len(writers)


@pytest.mark.worker
@pytest.mark.scripts
@pytest.mark.slow
def test_a_worker_is_refused_until_a_dropped_definer_is_replaced(production, start):
    set_up_as_dropped_user(production)
    queue, work = queue_with_event(production, start)
    url = user_with_printed_grants(production, "queue")

    # The server's error depends on the caller's privileges.
    assert_worker_ends(start(schema=""), work, HINT)
    assert_worker_ends(start(url=url, schema=""), work, HINT)

    postbox(production.folder, "repair", "--yes")
    start(url=url, schema="").ok("work", **work, until_empty=True)
    assert queue.written("first") == "billed"


@pytest.mark.worker
@pytest.mark.scripts
def test_the_printed_grants_serve_a_worker_without_an_outbox(production, start):
    postbox(production.folder, "setup", "queue")
    assert production.sql("SHOW TABLES FROM postbox LIKE 'outbox'") == []
    queue, work = queue_with_event(production, start)

    start(url=user_with_printed_grants(production, "queue"), schema="").ok("work", **work, until_empty=True)
    assert queue.written("first") == "billed"
