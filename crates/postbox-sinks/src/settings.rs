//! Secret handling shared by the sink configurations. A secret is given either inline or as a file.

use crate::secret::SecretUrl;
use secrecy::{ExposeSecret, SecretString};
use serde::{Deserialize, Deserializer, de::Error as _};
use std::path::Path;

/// Deserializes an inline secret. Replaces serde's error, which could quote the value.
pub(crate) fn secret<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SecretString>, D::Error> {
    let text = Option::<String>::deserialize(from).map_err(|_| D::Error::custom("a secret must be a string"))?;
    Ok(text.map(SecretString::from))
}

/// Reads the secret from the option `name` or `name_file`.
pub(crate) fn read_secret(
    name: &str,
    direct: Option<&SecretString>,
    file: Option<&Path>,
) -> Result<Option<SecretString>, String> {
    match (direct, file) {
        (Some(_), Some(_)) => Err(format!("set `{name}` or `{name}_file`, not both")),
        (Some(secret), None) => Ok(Some(secret.clone())),
        (None, None) => Ok(None),
        (None, Some(file)) => {
            let hint = "check that the file exists and is readable";
            let text = crate::credential_files::read_value(file)
                .map_err(|error| format!("cannot read `{name}_file` {}: {error}; hint: {hint}", file.display()))?;
            Ok(Some(SecretString::from(text)))
        }
    }
}

/// Reads the required option `url` or `url_file`. `hint` shows the syntax.
pub(crate) fn read_url(direct: Option<&SecretUrl>, file: Option<&Path>, hint: &str) -> Result<SecretString, String> {
    let direct = direct.map(|url| SecretString::from(url.expose_secret()));
    let url = read_secret("url", direct.as_ref(), file)?.filter(|url| !url.expose_secret().trim().is_empty());
    url.ok_or_else(|| format!("neither `url` nor `url_file` is set; hint: {hint}"))
}
