//! Tests queues with several sources, with separate database roles, and with objects that a database copy has left out.
//!
//! `Shop::direct` has no broker: its relay writes to the queue table of the consumer `billing`. `a1` names an event.
//! `follow_hint` asserts that `postbox check` reports a problem, and that the suggested command fixes it. One such command
//! is `postbox rebase`, which resumes after a restore or copy.
//!
//! The outbox is in SQLite, and the queue's database is the source `billing`. `apply(n)` acts as a worker for n events, and
//! returns their names. `states` lists the queue's events as `TYPE:STATE`.

use super::{Server, Shop, on_both};
use crate::relay::once::once;
use crate::support::harness::Folder;
use crate::support::hints::follow_hint;

on_both! {
    a_missing_routine_is_found_and_created_again
    each_printed_role_can_do_its_job
}

fn a_missing_routine_is_found_and_created_again(server: Server) {
    let shop = Shop::direct(server, "");
    shop.publish("a1");
    // `postbox relay --once` must exit with 0, and print no event.
    once(&shop.folder, 0, 0);

    for (object, name) in [("FUNCTION", "complete"), ("VIEW", "queue_event")] {
        shop.sql(&format!("DROP {object} postbox.{name}"));
        follow_hint(&shop.folder, name);
    }

    assert_eq!(shop.apply(1), "a1");
}

fn each_printed_role_can_do_its_job(server: Server) {
    let mut shop = Shop::direct(server, "");
    let worker = postbox_testkit::unique_name("worker");
    let relay = postbox_testkit::unique_name("relay");
    shop.sql(&format!("CREATE USER {worker}; CREATE USER {relay}"));
    let grants = shop.folder.ok(&["migrate", "queue", "--print", "--roles", &format!("{worker},{relay}")]).stdout;
    shop.sql(&grants);

    // From here on, every command connects with the relay's role.
    let superuser = if server == Server::Postgres { "postgres@" } else { "root@" };
    shop.url = shop.url.replace(superuser, &format!("{relay}@"));
    shop.configure("sink = 'queue'", "from = 'queue'");

    shop.publish("a1");
    once(&shop.folder, 0, 0);
    assert!(!shop.folder.ok(&["check"]).stdout.contains("lacks"));

    shop.folder.ok(&["events", "erase", "--aggregate", "order/a", "--discard", "--yes", "--source", "billing"]);
    assert_eq!(shop.states(), "");

    // The restricted role must still notice a missing routine. Exit code 3 means that the check found a problem.
    shop.sql("DROP FUNCTION postbox.complete");
    assert_eq!(shop.folder.run(&["check"]).code, Some(3));
}

/// Logical replication does not copy the values of sequences. An operation then cannot be logged, and must change nothing.
#[test]
fn a_stale_sequence_blocks_operations_until_a_rebase() {
    let shop = Shop::direct(Server::Postgres, "retry.attempts_max = 1");
    shop.publish("a1");
    once(&shop.folder, 0, 0);
    shop.fail(shop.next(1), "no");
    // `fail` only ends the lease. The next `take` makes the event dead, because its one attempt is used up.
    assert_eq!([shop.take(1).events, shop.states()], ["", "a1:dead"]);

    // These operations use up the log's first ids, so both commands below collide with one after the sequence restarts.
    for verb in ["pause", "resume", "pause"] {
        shop.folder.ok(&[verb, "billing"]);
    }
    shop.sql("ALTER SEQUENCE postbox.queue_operation_id_seq RESTART");

    for command in [["retry", "--consumer=billing", "--state=dead"], ["erase", "--aggregate=order/a", "--discard"]] {
        shop.folder.run(&[&["events"][..], &command, &["--yes"]].concat()).failed_with(1, &["postbox rebase"]);
        assert_eq!(shop.states(), "a1:dead");
    }

    follow_hint(&shop.folder, "behind its ids");
    shop.folder.ok(&["resume", "billing"]);
    shop.events("retry", &[]);
    assert_eq!(shop.apply(1), "a1");
}

#[test]
fn a_consumer_gets_only_the_streams_that_it_names() {
    let shops = [(); 2].map(|()| Shop::direct(Server::Postgres, ""));
    let tenant = |(name, shop): (&str, &Shop)| {
        format!(
            "sources.{name}.url = '{}'\nstream.{name} = {{ source = '{name}', sink = 'queue' }}\n\
             receive.of_{name} = {{ source = '{name}', from = 'queue' }}\n",
            shop.url
        )
    };
    let folder = Folder::with_config(&String::from_iter(["a", "b"].into_iter().zip(&shops).map(tenant)));

    folder.ok(&["migrate"]);
    // Without `streams`, a consumer gets every stream with the queue sink, even that of the other source.
    assert!(folder.ok(&["check"]).stdout.contains("consumer of_a gets the events of 2 sources"));

    let folder = folder.env("POSTBOX__RECEIVE__OF_A__STREAMS", "a").env("POSTBOX__RECEIVE__OF_B__STREAMS", "b");
    assert!(!folder.ok(&["check"]).stdout.contains("2 sources"));

    for name in ["a", "b"] {
        folder.ok(&["publish", "order", "1", name, "{}", "--source", name]);
    }
    once(&folder, 0, 0);
    assert_eq!(shops.each_ref().map(Shop::states), ["a:pending", "b:pending"]);

    folder.env("POSTBOX__RECEIVE__OF_A__STREAMS", "c").run(&["status"]).failed_with(2, &["choose from: a, b"]);
}
