//! Reads Strimzi's Kubernetes resources: a `KafkaConnector` is a connector, and a `KafkaConnect` its worker.
//!
//! The worker is the Kafka Connect process. Both resources become the Java properties that the rest of the import reads.

use super::options::{Options, from_json};
use serde_json::Value;
use yaml_rust2::{Yaml, YamlLoader};

const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";

/// Looks for the key that every Kubernetes resource has. In JSON it is quoted, so it does not match.
pub(super) fn is_yaml(text: &str) -> bool {
    text.lines().any(|line| line.trim_start_matches([' ', '-']).starts_with("apiVersion:"))
}

/// The documents of a YAML file. Errors never quote a value.
pub(super) fn parse_yaml(text: &str) -> Result<Vec<Value>, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|error| {
        format!(
            "invalid YAML at line {}; hint: save the output of `kubectl get kafkaconnector NAME -o yaml`",
            error.marker().line()
        )
    })?;
    Ok(documents.into_iter().map(to_json).collect())
}

fn to_json(yaml: Yaml) -> Value {
    match yaml {
        Yaml::String(text) | Yaml::Real(text) => text.into(),
        Yaml::Integer(number) => number.into(),
        Yaml::Boolean(flag) => flag.into(),
        Yaml::Array(items) => items.into_iter().map(to_json).collect(),
        Yaml::Hash(members) => {
            members.into_iter().map(|(name, value)| (name.into_string().unwrap_or_default(), to_json(value))).collect()
        }
        Yaml::Alias(_) | Yaml::Null | Yaml::BadValue => Value::Null,
    }
}

/// The options of each connector and worker among these resources. Other kinds are left out.
pub(super) fn resources(documents: &[Value]) -> Result<Vec<Options>, String> {
    // `kubectl get` wraps several resources in a list.
    let resources = documents
        .iter()
        .flat_map(|document| document["items"].as_array().map_or(std::slice::from_ref(document), Vec::as_slice));

    let mut all = Vec::new();
    for resource in resources {
        match resource["kind"].as_str() {
            Some("KafkaConnector") => all.push(connector(&resource["spec"])?),
            Some("KafkaConnect") => all.push(worker(&resource["spec"])?),
            _ => {}
        }
    }

    if all.is_empty() {
        return Err("the file has no KafkaConnector and no KafkaConnect; hint: pass those two resources".into());
    }
    Ok(all)
}

fn config(spec: &Value) -> Result<Options, String> {
    let options = spec["config"].as_object().map(from_json).transpose();
    options
        .map(Option::unwrap_or_default)
        .map_err(|problem| format!("{problem}; hint: put it in quotes, or render the template"))
}

fn connector(spec: &Value) -> Result<Options, String> {
    let class = spec["class"].as_str().ok_or("the KafkaConnector has no spec.class; hint: pass the whole resource")?;
    let mut options = config(spec)?;
    options.insert("connector.class".into(), class.into());
    Ok(options)
}

/// Adds the properties that Strimzi supplies itself or derives from other fields. A value in `spec.config` takes precedence.
fn worker(spec: &Value) -> Result<Options, String> {
    let mut options = config(spec)?;
    let mut set_default = |name: &str, value: &str| {
        options.entry(name.into()).or_insert_with(|| value.into());
    };

    set_default("key.converter", JSON_CONVERTER);
    set_default("value.converter", JSON_CONVERTER);
    set_default("bootstrap.servers", spec["bootstrapServers"].as_str().unwrap_or_default());

    // The certificates are in Kubernetes secrets, which have to be mounted at these paths.
    if spec["tls"]["trustedCertificates"].as_array().is_some_and(|all| !all.is_empty()) {
        set_default("producer.ssl.truststore.location", "/etc/postbox/kafka-ca.pem");
        set_default("producer.ssl.truststore.type", "PEM");
    }

    let login = &spec["authentication"];
    let has_tls = !spec["tls"].is_null();
    let protocol = match login["type"].as_str() {
        None if has_tls => "SSL",
        None => "PLAINTEXT",
        Some("tls") => {
            set_default("producer.ssl.keystore.location", "/etc/postbox/kafka-client.pem");
            set_default("producer.ssl.keystore.type", "PEM");
            "SSL"
        }
        Some(mechanism) => {
            set_default("producer.sasl.mechanism", &mechanism.to_uppercase());
            // The import reads only the user name from this property, so it need not be a complete JAAS entry.
            set_default(
                "producer.sasl.jaas.config",
                &format!("username={}", login["username"].as_str().unwrap_or_default()),
            );
            if has_tls { "SASL_SSL" } else { "SASL_PLAINTEXT" }
        }
    };
    set_default("producer.security.protocol", protocol);
    Ok(options)
}
