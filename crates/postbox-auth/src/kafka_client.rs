//! The starting point of every librdkafka client.

/// Returns an empty configuration, from which every librdkafka client of postbox starts.
///
/// By default OpenSSL frees its state when the process exits. librdkafka's threads may still be in a handshake then,
/// and would crash the process. So this initializes OpenSSL first, without that cleanup.
pub fn kafka_client_config() -> rdkafka::ClientConfig {
    #[cfg(feature = "kafka-tls")]
    openssl_sys::init();
    rdkafka::ClientConfig::new()
}
