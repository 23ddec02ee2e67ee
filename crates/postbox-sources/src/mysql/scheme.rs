//! Recognizes MySQL and MariaDB URLs, in the spellings that other languages' drivers use.

/// Whether the URL's scheme selects MySQL or MariaDB.
pub(crate) fn is_url(url: &str) -> bool {
    after_scheme(url).is_some()
}

/// Returns the text after `://` in a MySQL or MariaDB URL.
pub(super) fn after_scheme(url: &str) -> Option<&str> {
    let (scheme, rest) = url.trim().split_once("://")?;
    let scheme = scheme.to_ascii_lowercase();
    let product = scheme.strip_prefix("jdbc:").unwrap_or(&scheme).split('+').next()?;
    matches!(product, "mysql" | "mysql2" | "mariadb").then_some(rest)
}
