//! Keeps the SASL password of librdkafka's clients equal to `password_file`.
//!
//! A new client gets the file's current password. A client then reconnects by itself, and has no callback that could
//! supply a password, so a thread passes it each change of the file.

use super::KafkaConfig;
use super::errors::Cluster;
use crate::reloading::{RELOAD_INTERVAL, Reloading};
use crate::settings::read_secret;
use postbox_auth::kafka::Subscription;
use rdkafka::ClientConfig;
use rdkafka::bindings as native;
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::{KafkaError, KafkaResult};
use secrecy::{ExposeSecret, SecretString};
use std::ffi::CString;
use std::sync::{Arc, Weak};

/// A SASL user whose password is in a file.
#[derive(Clone)]
pub(super) struct PasswordFile {
    user: String,
    password: Reloading<SecretString>,
}

impl PasswordFile {
    /// `None` if the configuration has no such user.
    pub(super) fn new(config: &KafkaConfig) -> Result<Option<PasswordFile>, String> {
        let (Some(user), Some(file)) = (&config.user, &config.password_file) else { return Ok(None) };

        // `None` stands for the inline option `password`, because only the file is read here.
        let password = Reloading::new(file, |file| Ok(read_secret("password", None, Some(file))?.unwrap_or_default()))?;
        Ok(Some(PasswordFile { user: user.clone(), password }))
    }

    /// Puts the current password into the settings of a new client.
    pub(super) fn apply(&self, config: &mut ClientConfig) -> KafkaResult<()> {
        let password = self.password.reload().map_err(KafkaError::ClientCreation)?;

        config.set("sasl.password", password.expose_secret());
        Ok(())
    }

    /// Passes each new password to the client of `owner`. Blocks until `owner` is dropped.
    /// `owner` is the producer or consumer, and the weak reference keeps this thread from prolonging its life.
    fn follow<T, C: ClientContext>(&self, owner: &Weak<T>, client: fn(&T) -> &Client<C>) {
        let mut applied: Option<Arc<SecretString>> = None;
        let mut was_readable = true;

        while owner.strong_count() > 0 {
            let loaded = self.password.reload();
            // The file is read every second, so only the first of consecutive failures is logged.
            if was_readable && let Err(error) = &loaded {
                tracing::warn!(error, "the Kafka client keeps its previous password");
            }
            was_readable = loaded.is_ok();

            // A file that is being rewritten is empty for a moment.
            if let Ok(password) = loaded
                && !password.expose_secret().is_empty()
                && applied.as_ref().is_none_or(|applied| applied.expose_secret() != password.expose_secret())
                && let Some(owner) = owner.upgrade()
            {
                set_credentials(client(&owner), &self.user, password.expose_secret());
                applied = Some(password);
            }
            std::thread::sleep(RELOAD_INTERVAL);
        }
    }
}

impl Cluster {
    /// Keeps the credentials of `owner`'s client current: a password for as long as `owner` lives, or tokens until the
    /// subscription is dropped.
    pub(super) fn supply_credentials<T, C>(&self, owner: &Arc<T>, client: fn(&T) -> &Client<C>) -> Option<Subscription>
    where
        T: Send + Sync + 'static,
        C: ClientContext + 'static,
    {
        if let Some(file) = self.password_file.clone() {
            let owner = Arc::downgrade(owner);
            std::thread::spawn(move || file.follow(&owner, client));
        }

        self.tokens.as_ref().map(|tokens| tokens.subscribe(owner.clone(), client))
    }
}

/// Sets the login for the client's future connections and re-authentications. Open connections stay open.
#[allow(unsafe_code)] // The rdkafka crate does not wrap this function.
fn set_credentials<C: ClientContext>(client: &Client<C>, user: &str, password: &str) {
    let (Ok(user), Ok(password)) = (CString::new(user), CString::new(password)) else {
        tracing::warn!("`password_file` contains a NUL, so the Kafka client keeps its previous password");
        return;
    };

    // SAFETY: the borrow keeps the client alive, and the function is thread-safe. It copies both NUL-terminated
    // strings. It returns an error object only for a null argument, so there is none to destroy.
    unsafe { native::rd_kafka_sasl_set_credentials(client.native_ptr(), user.as_ptr(), password.as_ptr()) };
}
