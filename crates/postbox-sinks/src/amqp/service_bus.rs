//! Parses a connection string of Azure Service Bus into the URL and login that the AMQP sink connects with.

use secrecy::SecretString;
use std::collections::HashMap;

const HINT: &str = "copy it from the namespace's shared access policy: \
                    Endpoint=sb://NAME.servicebus.windows.net/;SharedAccessKeyName=...;SharedAccessKey=...";

/// Service Bus takes the policy's name and key as a SASL PLAIN login.
pub(super) struct ConnectionString {
    /// An `amqps://` URL, or `amqp://` for Microsoft's emulator.
    pub(super) url: url::Url,
    pub(super) key_name: String,
    pub(super) key: SecretString,
}

/// Errors never quote the text, because it contains the key.
pub(super) fn parse(text: &str) -> Result<ConnectionString, String> {
    let invalid = |problem: &str| format!("`connection_string` {problem}; hint: {HINT}");
    let pairs = text.trim().trim_matches('"').split(';').filter_map(|pair| pair.split_once('='));
    let pairs = HashMap::<_, _>::from_iter(pairs.map(|(name, value)| (name.trim().to_lowercase(), value.trim())));
    if pairs.contains_key("sharedaccesssignature") {
        return Err(invalid("has a signature, but postbox needs the key"));
    }

    let value = |name: &str| {
        let value = pairs.get(&name.to_lowercase()).copied().filter(|value| !value.is_empty());
        value.ok_or_else(|| invalid(&format!("has no {name}")))
    };

    let is_emulator = value("UseDevelopmentEmulator").is_ok_and(|value| value.eq_ignore_ascii_case("true"));
    let endpoint = value("Endpoint")?;
    let host = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest).trim_end_matches('/');
    let url = url::Url::parse(&format!("{}://{host}", if is_emulator { "amqp" } else { "amqps" }));

    Ok(ConnectionString {
        url: url.map_err(|_| invalid("has an invalid Endpoint"))?,
        key_name: value("SharedAccessKeyName")?.into(),
        key: value("SharedAccessKey")?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::parse;
    use secrecy::ExposeSecret;

    #[test]
    fn connection_strings_are_read_as_azure_writes_them() {
        let text =
            "Endpoint=sb://shop.servicebus.windows.net/;SharedAccessKeyName=relay;SharedAccessKey=a+b/c=;EntityPath=q";
        let parsed = parse(text).unwrap();
        assert_eq!(parsed.url.as_str(), "amqps://shop.servicebus.windows.net");
        assert_eq!((&*parsed.key_name, parsed.key.expose_secret()), ("relay", "a+b/c="));

        let emulator =
            "endpoint=sb://localhost:5673; sharedaccesskeyname=a; sharedaccesskey=b; UseDevelopmentEmulator=True;";
        assert_eq!(parse(emulator).unwrap().url.as_str(), "amqp://localhost:5673");

        // The first has a signature instead of a key, the second no key name, and the third no endpoint.
        for text in ["Endpoint=sb://a/;SharedAccessSignature=TOKEN", "Endpoint=sb://a/;SharedAccessKey=TOKEN", "TOKEN"]
        {
            assert!(!parse(text).err().unwrap().contains("TOKEN"));
        }
    }
}
