//! Turns the consumer's Kafka options into a librdkafka configuration and a source of tokens.

use postbox_auth::kafka::{AuthError, MskIamConfig, OidcConfig, TokenSource};
use rdkafka::ClientConfig;
use std::fmt;

#[derive(Clone)]
pub(crate) struct ClientOptions {
    /// librdkafka properties. A later entry overrides an earlier one.
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) tokens: Option<Tokens>,
}

/// Where OAUTHBEARER tokens come from.
#[derive(Clone, Debug)]
pub(crate) enum Tokens {
    Oidc(Box<OidcConfig>),
    MskIam(MskIamConfig),
}

impl ClientOptions {
    pub(crate) fn new(brokers: &str) -> ClientOptions {
        ClientOptions { properties: vec![("bootstrap.servers".into(), brokers.into())], tokens: None }
    }

    /// Returns a property's effective value in lower case, because librdkafka ignores the case of enumerated values.
    fn choice(&self, name: &str) -> Option<String> {
        self.properties.iter().rfind(|(property, _)| property == name).map(|(_, value)| value.to_ascii_lowercase())
    }

    pub(crate) fn config(&self, group: &str) -> ClientConfig {
        let mut config = postbox_auth::internal::kafka_client_config();
        // A new group must not skip the events that are already in the topic. The statistics supply the consumer's lag.
        config.set("auto.offset.reset", "earliest").set("statistics.interval.ms", "5000").set("client.id", group);

        // With the consumer protocol (KIP-848) the broker assigns partitions, and librdkafka rejects a strategy.
        if self.choice("group.protocol").as_deref() != Some("consumer") {
            config.set("partition.assignment.strategy", "cooperative-sticky");
        }
        // While all brokers are down, librdkafka connects twice per backoff, and does not lengthen it.
        // The longer backoff could exceed a maximum that the user has set, which librdkafka would reject.
        if self.choice("reconnect.backoff.max.ms").is_none() {
            config.set("reconnect.backoff.ms", "500");
        }
        if self.tokens.is_some() {
            config.set("security.protocol", "sasl_ssl").set("sasl.mechanism", "OAUTHBEARER");
        }

        for (name, value) in &self.properties {
            config.set(name, value);
        }

        // Set last, because the delivery guarantee depends on these properties.
        config.set("group.id", group).set("enable.auto.commit", "false");
        config
    }

    /// Validates the token options and creates their source, without requesting a token.
    pub(crate) fn token_source(&self) -> Result<Option<TokenSource>, AuthError> {
        let Some(tokens) = &self.tokens else { return Ok(None) };
        if let Some(protocol) = self.choice("security.protocol").filter(|protocol| !protocol.starts_with("sasl_")) {
            let problem = format!("security.protocol={protocol} cannot send a token");
            return Err(AuthError::new(problem, "remove the option, or set it to sasl_ssl"));
        }

        let conflicts = |(name, value): &&(String, String)| {
            // The prefix covers both of librdkafka's spellings, `sasl.mechanism` and `sasl.mechanisms`.
            let is_other_mechanism = name.starts_with("sasl.mechanism") && value != "OAUTHBEARER";
            name.contains("oauthbearer") || is_other_mechanism
        };
        if let Some((name, _)) = self.properties.iter().find(conflicts) {
            return Err(AuthError::new(format!("option {name} conflicts with `oidc` and `msk_iam`"), "remove it"));
        }

        match tokens {
            Tokens::Oidc(config) => TokenSource::oidc(config).map(Some),
            Tokens::MskIam(config) => TokenSource::msk_iam(config).map(Some),
        }
    }
}

impl fmt::Debug for ClientOptions {
    /// Prints only the names of the properties, whose values may be secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&String> = self.properties.iter().map(|(name, _)| name).collect();
        f.debug_struct("ClientOptions").field("properties", &names).field("tokens", &self.tokens).finish()
    }
}

#[cfg(test)]
mod tests {
    use crate::{Consumer, OidcConfig};

    fn consumer() -> Consumer {
        Consumer::new("127.0.0.1:1", "billing", &["order"])
    }

    fn with_oidc() -> Consumer {
        consumer().oidc(OidcConfig::new("http://127.0.0.1:1/token", "billing").client_secret("hunter2"))
    }

    #[test]
    fn only_the_classic_group_protocol_has_an_assignment_strategy() {
        let has_strategy = |c: Consumer| c.client.config("billing").get("partition.assignment.strategy").is_some();
        assert!(has_strategy(consumer()));
        assert!(!has_strategy(consumer().option("group.protocol", "CONSUMER")));
        assert!(has_strategy(consumer().option("group.protocol", "consumer").option("group.protocol", "classic")));
    }

    #[test]
    fn options_that_conflict_with_tokens_are_refused() {
        for (name, value) in
            [("security.protocol", "SSL"), ("sasl.mechanisms", "PLAIN"), ("sasl.oauthbearer.client.secret", "hunter2")]
        {
            let consumer = with_oidc().option(name, value);
            let text = consumer.client.token_source().err().expect(name).to_string();
            assert!(text.contains(name) && text.contains("; hint: "), "{text}");
            assert!(!format!("{text} {consumer:?}").contains("hunter2"), "{text} {consumer:?}");
        }
    }
}
