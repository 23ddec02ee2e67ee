//! Parses a message's destination into an exchange and a routing key, and validates both.

use super::message::is_short_string;
use lapin::types::ShortString;

/// Begins a destination that names its exchange, as in the addresses of RabbitMQ 4.
pub(super) const EXCHANGES: &str = "/exchanges/";
/// Direct reply-to addresses have no queue behind them.
const REPLY_TO: &str = "amq.rabbitmq.reply-to";

#[derive(Debug, PartialEq)]
pub(super) struct Address<'a> {
    /// Empty for the default exchange, whose routing keys are queue names.
    pub(super) exchange: ShortString,
    pub(super) key: &'a str,
    /// Whether the exchange comes from the destination, and not from the configuration. If such an exchange is missing, only
    /// its events wait, while a missing configured exchange pauses the stream.
    pub(super) names_exchange: bool,
}

impl<'a> Address<'a> {
    /// With a configured exchange, every destination is a routing key.
    pub(super) fn new(configured: &ShortString, destination: &'a str) -> Result<Address<'a>, String> {
        let may_name_exchange = configured.as_str().is_empty();
        let address = match destination.strip_prefix(EXCHANGES).filter(|_| may_name_exchange) {
            None => Address { exchange: configured.clone(), key: destination, names_exchange: false },
            Some(rest) => {
                // The first slash ends the exchange's name, so a slash within the name is escaped. The key needs no escapes.
                let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
                let name = name.replace("%2F", "/").replace("%2f", "/");
                if name.is_empty() || !is_short_string(&name) {
                    return Err(format!("the exchange's name after {EXCHANGES} needs 1 to 255 bytes, and no NUL"));
                }
                Address { exchange: name.into(), key, names_exchange: true }
            }
        };

        validate_routing_key(address.key)?;
        Ok(address)
    }
}

pub(super) fn validate_routing_key(key: &str) -> Result<(), String> {
    if !is_short_string(key) {
        return Err(format!("a routing key has at most 255 bytes and no NUL, and this one has {} bytes", key.len()));
    }
    if key.starts_with(REPLY_TO) {
        return Err(format!("RabbitMQ does not store messages whose routing key starts with {REPLY_TO}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn only_a_sink_without_an_exchange_reads_addresses() {
        let parts = |configured: &str, destination| {
            Address::new(&configured.into(), destination).map(|address| format!("{} {}", address.exchange, address.key))
        };

        assert_eq!(parts("", "/exchanges/Shop:Placed").unwrap(), "Shop:Placed ");
        assert_eq!(parts("", "/exchanges/a%2Fb/c/d").unwrap(), "a/b c/d");
        assert_eq!(parts("", "orders").unwrap(), " orders");
        assert_eq!(parts("shop", "/exchanges/a/b").unwrap(), "shop /exchanges/a/b");
        assert!(parts("", "/exchanges//key").is_err());
    }
}
