//! Hints about a broker's setup. Each test causes a fault, follows its hint, and checks that no event is lost.

use crate::support::harness::until;
use crate::support::outbox::Outbox;
use postbox_testkit::brokers::Target;
use postbox_testkit::brokers::rabbitmq::Queue;
use std::collections::BTreeSet;

#[test]
fn an_ignoring_route_releases_an_unbound_rabbitmq_event() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let queue = runtime.block_on(Queue::shared()).unwrap();
    let bind = queue.channel.queue_bind(
        queue.topic().into(),
        "amq.direct".into(),
        format!("{}.order.changed", queue.name).into(),
        Default::default(),
        Default::default(),
    );
    runtime.block_on(bind).unwrap();

    let outbox = Outbox::sqlite();
    let configure = |first_route: &str| {
        outbox.configure(&format!(
            "[stream.main]\nsink = 'rabbitmq'\nroutes = [{first_route}{{ topic = '{}.{{event_type}}' }}]\n\
             [stream.main.rabbitmq]\nexchange = 'amq.direct'\n{}",
            queue.name,
            queue.options()
        ));
    };
    configure("");

    // The unbound event blocks the next event of its aggregate.
    let before = outbox.publish("order.changed");
    let unbound = outbox.publish("order.viewed");
    let after = outbox.publish("order.changed");
    let state = |id: &str| outbox.folder.json(&["trace", id, "--json"])[0]["state"].clone();

    let relay = outbox.folder.leading_relay();
    relay.stderr.wait_for("ignore = true");
    until("the next event waits", || state(&after) == "waiting");
    relay.stop();

    configure("{ event_type = 'order.viewed', ignore = true }, ");
    let relay = outbox.folder.leading_relay();
    until("the next event is published", || state(&after) == "published");
    relay.stop();

    assert_eq!(state(&unbound), "ignored");
    let expected = BTreeSet::from([before, after]);
    until("the queue has exactly the bound events", || {
        let messages = runtime.block_on(queue.received()).unwrap();
        let ids = messages.iter().map(|message| uuid::Uuid::from_bytes(message.event_id).to_string());
        BTreeSet::from_iter(ids) == expected
    });
}
