//! A sending link to one address. One batch at a time uses it, and waits for the outcome of each of its messages.
//!
//! The error `Rejected` fails the event for good. `held` delays the event while other aggregates continue. `Unknown` pauses
//! all sending and then resends a message that may have arrived.

use super::connection::{Connection, unique_name};
use super::{errors, message};
use crate::outcome::{Outcome, held};
use fe2o3_amqp::Sender;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::SenderSettleMode;
use fe2o3_amqp::types::messaging::Target;
use fe2o3_amqp::types::primitives::Symbol;
use postbox_engine::{Message, SendError, SendErrorKind};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Artemis checks an address only when a link attaches. After its queue is deleted, it accepts messages and drops them.
/// A link is therefore reused only up to this age.
const LINK_AGE_MAX: Duration = Duration::from_secs(10);
const IDLE_LINKS_MAX: usize = 24;
/// A broker withholds credit from an address that is full. The wait is below the default `relay.send_timeout`.
const CREDIT_WAIT: Duration = Duration::from_secs(10);

pub(super) struct Producer {
    address: String,
    sender: Sender,
    /// Each link has its own session, because some brokers refuse a link by ending the session. Dropping this ends it.
    _session: SessionHandle<()>,
    attached: Instant,
}

/// Sends the messages on an idle or new link, and returns one outcome per message. A link is reused only if all succeed.
pub(super) async fn send(
    connection: &Connection,
    address: &str,
    messages: &[&Message],
    bytes_max: usize,
) -> Vec<Outcome> {
    let idle = || connection.idle.lock().unwrap_or_else(PoisonError::into_inner);
    let reused = {
        let mut idle = idle();
        idle.retain(|producer| producer.attached.elapsed() < LINK_AGE_MAX);
        idle.iter().rposition(|producer| producer.address == address).and_then(|at| idle.remove(at))
    };

    let attached = match reused {
        Some(producer) => Ok(producer),
        None => Box::pin(Producer::attach(connection, address)).await,
    };
    let mut producer = match attached {
        Ok(producer) => producer,
        Err(error) => return vec![Err(error); messages.len()],
    };

    let outcomes = producer.transfer(messages, bytes_max).await;
    if outcomes.iter().all(Result::is_ok) {
        let mut idle = idle();
        idle.push_back(producer);
        if idle.len() > IDLE_LINKS_MAX {
            idle.pop_front();
        }
    }
    outcomes
}

impl Producer {
    pub(super) async fn attach(connection: &Connection, address: &str) -> Result<Producer, SendError> {
        let mut session = connection.session().await?;
        // The capability says whether the address is a queue or a topic. Service Bus gets none.
        let capabilities = connection.address_type.map(|name| vec![Symbol::from(name)].into());
        // `Unsettled` makes the broker report each message's outcome. The `verify_incoming` options turn off the client's
        // checks of the source and target in the broker's reply, and have nothing to do with TLS.
        let link = Sender::builder()
            .name(unique_name())
            .target(Target { address: Some(address.into()), capabilities, ..Target::default() })
            .sender_settle_mode(SenderSettleMode::Unsettled)
            .verify_incoming_source(false)
            .verify_incoming_target(false);

        let sender =
            Box::pin(link.attach(&mut session)).await.map_err(|error| errors::refused_link(address, &error))?;
        Ok(Producer { address: address.into(), sender, _session: session, attached: Instant::now() })
    }

    /// Starts all transfers first, and then waits for the broker to settle each.
    async fn transfer(&mut self, messages: &[&Message], bytes_max: usize) -> Vec<Outcome> {
        let address = &self.address;
        let mut transfers = Vec::with_capacity(messages.len());
        // After this error, the link takes no further message.
        let mut broken: Option<SendError> = None;
        for message in messages {
            let encoded = match &broken {
                Some(error) => Err(error.clone()),
                None => message::encode(message, bytes_max),
            };

            // `Ok` holds a settlement to wait for, and `Err` an outcome that is already known.
            let transfer = match encoded {
                Ok(encoded) => match tokio::time::timeout(CREDIT_WAIT, self.sender.send_batchable(encoded)).await {
                    Ok(Ok(settlement)) => Ok(settlement),
                    Ok(Err(error)) => Err(errors::outcome(address, Err(error))),
                    Err(_) => Err(Err(held(format!(
                        "the broker takes no more messages for {address:?}; hint: check whether the queue or its disk is full"
                    )))),
                },
                Err(error) => Err(Err(error)),
            };

            // A rejection concerns only its own message, so the link remains usable.
            if let Err(Err(error)) = &transfer
                && error.kind != SendErrorKind::Rejected
            {
                broken = Some(error.clone());
            }
            transfers.push(transfer);
        }

        let mut outcomes = Vec::with_capacity(messages.len());
        // The client settles nothing on a link that the broker has detached without closing it.
        let mut detached = broken.filter(|error| error.kind == SendErrorKind::Unknown);
        for transfer in transfers {
            outcomes.push(match transfer {
                Err(outcome) => outcome,
                // Without `unconstrained`, Tokio's cooperative budget could make a settlement that has arrived look pending.
                Ok(settlement) => tokio::select! {
                    biased; // an outcome that has arrived counts, whatever happened afterwards
                    settled = tokio::task::unconstrained(settlement) => errors::outcome(address, settled),
                    error = wait_for_detach(&mut self.sender, address, &mut detached) => Err(error),
                },
            });
        }
        outcomes
    }
}

/// The client reports a detach only once, so `known` remembers it.
async fn wait_for_detach(sender: &mut Sender, address: &str, known: &mut Option<SendError>) -> SendError {
    match known {
        Some(error) => error.clone(),
        None => known.insert(errors::detached(address, &sender.on_detach().await)).clone(),
    }
}
