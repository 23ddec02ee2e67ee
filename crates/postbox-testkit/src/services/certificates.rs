//! A throwaway certificate authority for TLS tests, made with the `openssl` command.

use super::cache;
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;

/// PEM files of a CA, and of one certificate for `localhost` and 127.0.0.1 that serves servers and clients alike.
pub struct Certificates {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Certificates {
    /// The certificates that all tests share.
    pub fn shared() -> Result<Certificates> {
        const NEW: &str = "req -x509 -newkey rsa:2048 -nodes -days 3650";
        const CA: &str = "-subj /CN=test-ca -keyout ca.key -out ca.pem";
        const LEAF: &str = "-subj /CN=localhost -keyout leaf.key -out leaf.pem -CA ca.pem -CAkey ca.key \
                            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost,IP:127.0.0.1";

        let folder = cache::once("certificates", |folder| {
            for arguments in [CA, LEAF] {
                let mut openssl = Command::new("openssl");
                openssl.current_dir(folder).args(NEW.split(' ')).args(arguments.split(' '));
                cache::run(&mut openssl, "run `apt-get install openssl`")?;
            }
            Ok(())
        })?;

        Ok(Certificates {
            ca: folder.join("ca.pem"),
            certificate: folder.join("leaf.pem"),
            key: folder.join("leaf.key"),
        })
    }
}
