//! A Kafka broker that accepts SASL OAUTHBEARER, using Kafka's validator for unsecured JWTs.

use super::kafka_gateway::{self, Login};
use super::shared::{Address, Shared};
use super::{Kafka, KafkaOptions, free_ports};
use anyhow::Result;
use std::sync::OnceLock;

pub(crate) static SHARED: Shared = Shared::new("Kafka with OAUTHBEARER", OauthKafka::start);

/// A broker with ACLs, on which a token's subject is its user. `admin` is a super user.
pub struct OauthKafka {
    /// The broker. Its `bootstrap` is a SASL_SSL listener that accepts OAUTHBEARER. It has no SSL listener.
    pub kafka: Kafka,
    plaintext_port: u16,
    gateway_port: u16,
}

impl OauthKafka {
    /// Returns the broker that all tests of the run share.
    ///
    /// # Panics
    /// If the broker does not start.
    pub fn shared() -> &'static OauthKafka {
        static ATTACHED: OnceLock<OauthKafka> = OnceLock::new();
        ATTACHED.get_or_init(|| {
            let address = SHARED.address().expect("no shared broker");
            // `true` attaches to a broker with SASL, which has three ports. `start` appends the other two.
            let kafka = Kafka::attach(&address, true);
            OauthKafka { kafka, plaintext_port: address.ports[3], gateway_port: address.ports[4] }
        })
    }

    fn start() -> Result<Address> {
        const JAAS: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
                            unsecuredLoginStringClaim_sub=\"admin\";";

        let ports @ [tls, sasl, plaintext, controller] = free_ports()?;
        // The gateway is a proxy that records logins. The broker listens behind it, but advertises the proxy's port, so that
        // clients do not bypass the proxy after they have fetched the metadata.
        let [gateway, behind_gateway] = free_ports()?;
        let listeners = |gateway: u16| {
            let ports = [("SASL_SSL", tls), ("SASL_PLAINTEXT", sasl), ("PLAINTEXT", plaintext), ("GATEWAY", gateway)];
            ports.map(|(name, port)| format!("{name}://127.0.0.1:{port}")).join(",")
        };

        let protocols = "CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,PLAINTEXT:PLAINTEXT,\
                         GATEWAY:SASL_PLAINTEXT";
        let extra = [
            ("listeners", format!("{},CONTROLLER://127.0.0.1:{controller}", listeners(behind_gateway))),
            ("advertised.listeners", listeners(gateway)),
            ("listener.security.protocol.map", protocols.into()),
            ("listener.name.sasl_ssl.sasl.enabled.mechanisms", "OAUTHBEARER".into()),
            ("listener.name.sasl_ssl.oauthbearer.sasl.jaas.config", JAAS.into()),
            ("listener.name.gateway.sasl.enabled.mechanisms", "OAUTHBEARER".into()),
            ("listener.name.gateway.oauthbearer.sasl.jaas.config", JAAS.into()),
            ("listener.name.gateway.oauthbearer.connections.max.reauth.ms", "5000".into()),
        ];
        let extra = extra.map(|(name, value)| (name.to_owned(), value)).into();

        let kafka = Kafka::start_on(&KafkaOptions { sasl: true, extra, ..KafkaOptions::default() }, ports)?;
        kafka_gateway::start(gateway, behind_gateway, kafka.folder())?;
        Ok(kafka.share(&[plaintext, gateway]))
    }

    /// A listener without authentication, whose clients may do everything.
    pub fn plaintext_bootstrap(&self) -> String {
        format!("127.0.0.1:{}", self.plaintext_port)
    }

    /// A SASL_PLAINTEXT listener that records logins, requires re-authentication every five seconds, and treats any
    /// Amazon MSK token as a login of `admin`.
    pub fn gateway_bootstrap(&self) -> String {
        format!("127.0.0.1:{}", self.gateway_port)
    }

    /// The logins so far through [`OauthKafka::gateway_bootstrap`] whose token contains `text`.
    pub fn logins(&self, text: &str) -> Vec<Login> {
        kafka_gateway::logins(self.kafka.folder()).into_iter().filter(|login| login.token.contains(text)).collect()
    }
}
